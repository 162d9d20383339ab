// The actions on one key. Each write has the condition that the key is still as the dialog shows it.

import { call, ifRefused, isUncertain } from '../api.js';
import { decodeText, encodePath, formatKey, parseKey, toBytes } from '../bytes.js';
import { confirm, Conflict, InputError } from '../confirm.js';
import { renderField } from '../dialog.js';
import { h } from '../dom.js';
import { formatBytes, formatCount, formatLeaseId, parseLeaseId } from '../format.js';
import { deleteOp, fetchEntry, fetchLease, putOp, writeIf, writeIfUnchanged } from '../kv.js';
import { exactText, jsonErrorOf, loadYaml, renderValue, renderValueDiff } from '../values.js';
import { keyText, paragraph, warning } from '../widgets.js';
import { Editor } from './editor.js';

export const KEY_HINT = 'Write a byte that cannot be typed as \\xNN.';

const entryFacts = (entry) =>
	entry ? [`lease ${entry.lease ? formatLeaseId(entry.lease) : 'none'}`, exactText(entry)] : ['The key does not exist.'];

const aboutKey = (key, shown) => ({ shown, read: () => fetchEntry(key), facts: entryFacts, canForce: true });
const writeKey = (key, entry, { isForced }, operation) =>
	isForced ? writeIf(null, operation) : writeIfUnchanged(key, entry, operation);
const requireEntry = (entry) => !entry && 'The key no longer exists.';

// Puts a value. A key that exists keeps its lease, also one that was attached just before a forced put. A key that does not
// exist gets `lease`.
async function putValue({ key, value, lease }, entry, { isForced }) {
	const update = putOp({ key, value, ignore_lease: true });
	const create = putOp({ key, value, lease: lease ?? '0' });
	if (!isForced) return writeIfUnchanged(key, entry, entry ? update : create);
	return writeIf({ key, result: 'GREATER', mod_revision: 0 }, update).catch((error) => {
		if (!(error instanceof Conflict)) throw error;
		return writeIfUnchanged(key, null, create);
	});
}

const EXPIRY_OPTIONS = [
	['none', 'never'],
	['ttl', 'after a TTL, with a new lease'],
	['lease', 'with an existing lease'],
];

export const TTL_FIELD = { name: 'ttl', label: 'TTL in seconds', type: 'number', min: 1, max: 9e9, required: true };

const renderExpiryFields = (values) => [
	renderField(values, { name: 'expiry', label: 'Expires', options: EXPIRY_OPTIONS }),
	values.expiry === 'ttl' && renderField(values, TTL_FIELD),
	values.expiry === 'lease' && renderField(values, { name: 'lease', label: 'Lease ID', required: true }),
];

// The leases that this page has granted for a single key. Any other may be a client's session, even without keys.
const ownLeases = new Set();

// Returns the ID of the lease that the expiry fields ask for, and grants it if it is new.
async function obtainLease({ expiry, ttl, lease }) {
	if (expiry === 'none') return '0';
	if (expiry === 'ttl') {
		const { ID } = await call('lease/grant', { TTL: Number(ttl) });
		ownLeases.add(ID);
		return ID;
	}
	const id = parseLeaseId(lease.trim());
	if (id === null || id === '0') throw new InputError('A lease ID has up to 16 hexadecimal digits, and is not 0.');
	return id;
}

async function revokeIfUnused(id) {
	if ((await fetchLease(id, { withKeys: true }))?.keys.length === 0) await call('lease/revoke', { ID: id });
}

// Puts a key with the expiry in `values`, if the key is still `entry`. A new lease is revoked if the put is rejected. It
// stays if the put may yet be applied, because the revoke would delete the key.
async function putWithExpiry(fields, entry, values) {
	const lease = await obtainLease(values);
	try {
		await writeKey(fields.key, entry, values, putOp({ ...fields, lease }));
	} catch (error) {
		// The put's error is the one to report. If the revoke fails too, the lease expires without keys.
		if (values.expiry === 'ttl' && !isUncertain(error)) await revokeIfUnused(lease).catch(() => {});
		throw error;
	}
	if (ownLeases.has(entry?.lease)) await revokeIfUnused(entry.lease).catch(() => {});
}

export function createKey(prefix) {
	const editor = new Editor('');
	confirm({
		title: 'New key',
		label: 'Put',
		values: { key: formatKey(prefix), expiry: 'none' },
		isEdited: () => editor.isEdited,
		view: (_, values) => [
			renderField(values, { name: 'key', label: 'Key', hint: KEY_HINT, required: true }),
			editor.view({ autofocus: false }),
			renderExpiryFields(values),
		],
		apply: async (_, values) => {
			const key = parseKey(values.key);
			await putWithExpiry({ key, value: toBytes(editor.value) }, null, values).catch((error) => {
				throw error instanceof Conflict ? new InputError('This key already exists.') : error;
			});
			location.hash = `#/keys/${encodePath(key)}`;
			return 'Created.';
		},
	});
}

export function editValue(key, shown) {
	const editor = new Editor(decodeText(shown?.value ?? ''));
	const wasJson = jsonErrorOf(editor.original) === null;
	const jsonError = () => wasJson && jsonErrorOf(editor.value);
	confirm({
		...aboutKey(key, shown),
		title: shown ? 'Edit value' : 'Create key',
		label: (entry) =>
			jsonError() ? 'Put invalid JSON' : entry === shown ? 'Put' : entry ? 'Put and overwrite' : 'Put and recreate',
		isEdited: () => editor.isEdited,
		view: (entry) => [
			paragraph(keyText(key)),
			entry?.lease && paragraph(`The key stays attached to lease ${formatLeaseId(entry.lease)}.`),
			!entry && shown?.lease && warning('The key is recreated without a lease, so it will not expire.'),
			editor.view({ autofocus: true }),
			jsonError() && warning(`The value is no longer valid JSON: ${jsonError()}.`),
		],
		apply: async (entry, values) => {
			await putValue({ key, value: toBytes(editor.value), lease: entry?.lease }, entry, values);
			return 'Saved.';
		},
	});
}

export const changeLease = (shown) =>
	confirm({
		...aboutKey(shown.key, shown),
		title: 'Set when this key expires',
		label: 'Set expiry',
		values: { expiry: 'ttl' },
		refusal: requireEntry,
		view: ({ key, lease }, values) => [
			paragraph(keyText(key)),
			paragraph(
				lease ? `The key leaves lease ${formatLeaseId(lease)}.` : 'The key has no lease now.',
				' Its value stays as it is.',
			),
			renderExpiryFields(values),
		],
		apply: async (entry, values) => {
			await putWithExpiry({ key: entry.key, ignore_value: true }, entry, values);
			return 'Expiry set.';
		},
	});

export const deleteKey = (shown) =>
	confirm({
		...aboutKey(shown.key, shown),
		title: 'Delete this key?',
		label: 'Delete',
		isDangerous: true,
		refusal: requireEntry,
		view: ({ key, value, revision }) => [
			paragraph(keyText(key), ` has ${formatBytes(value.length)}, and was modified at revision ${formatCount(revision)}.`),
			paragraph('Watchers receive a delete event. Earlier revisions remain readable until they are compacted.'),
		],
		apply: async (entry, values) => {
			await writeKey(entry.key, entry, values, deleteOp({ key: entry.key }));
			return 'Deleted.';
		},
	});

// An existing key keeps its lease. A deleted key gets that of the `old` revision, if it still exists.
async function planRestore(old) {
	const entry = await fetchEntry(old.key);
	await loadYaml(entry ? [entry] : []);
	const isOldLeaseLive = !entry && old.lease && (await fetchLease(old.lease).catch(ifRefused(true)));
	const lease = entry ? entry.lease : isOldLeaseLive ? old.lease : null;
	return { entry, lease, preview: entry ? renderValueDiff(entry, old) : renderValue(old) };
}

export const restoreRevision = (old) =>
	confirm({
		title: `Restore the value of revision ${formatCount(old.revision)}?`,
		label: 'Restore',
		canForce: true,
		read: () => planRestore(old),
		facts: ({ entry, lease }) => [...entryFacts(entry), `lease after the restore: ${lease ? formatLeaseId(lease) : 'none'}`],
		view: ({ entry, lease, preview }) => [
			paragraph(keyText(old.key), entry ? ' changes as follows:' : ' is recreated with this value:'),
			h('div', {}, preview),
			lease && paragraph(`It will be attached to lease ${formatLeaseId(lease)}.`),
			!entry && old.lease && !lease && warning('Its lease has ended, so the restored key will not expire.'),
		],
		apply: async ({ entry, lease }, values) => {
			await putValue({ ...old, lease }, entry, values);
			return 'Restored.';
		},
	});
