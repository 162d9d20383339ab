// Deletes all keys with a prefix, after showing how many and which they are.

import { ApiError, call } from '../api.js';
import { formatKey, parseKey, prefixRange } from '../bytes.js';
import { confirm } from '../confirm.js';
import { renderField, showToast } from '../dialog.js';
import { redraw } from '../dom.js';
import { pluralize } from '../format.js';
import { deleteOp, range, writeIf } from '../kv.js';
import { canDeletePrefix } from '../permissions.js';
import { keyText, Pager, paragraph, renderKeyList } from '../widgets.js';
import { KEY_HINT } from './actions.js';

const PAGE_SIZE = 500;
const DELETES_PER_TXN = 100; // --max-txn-ops is 128 by default

export const choosePrefixToDelete = (proposed) =>
	confirm({
		title: 'Delete a prefix',
		label: 'Show the keys',
		values: { prefix: formatKey(proposed) },
		view: (_, values) => [
			paragraph('Nothing is deleted before you have seen the keys.'),
			renderField(values, { name: 'prefix', label: 'Prefix', hint: KEY_HINT, required: true }),
		],
		apply: (_, { prefix }) => deletePrefix(parseKey(prefix)),
	});

// The count and the newest key, from one revision, change with any put or delete under the prefix.
async function planDeletion(prefix) {
	const request = { ...prefixRange(prefix), keys_only: true };
	const { kvs, count, revision } = await range({ ...request, limit: PAGE_SIZE });
	const newest = await range({ ...request, revision, limit: 1, sort_target: 'MOD', sort_order: 'DESCEND' });
	return { count, revision, newest: newest.kvs[0], keys: kvs.map(({ key }) => key), pager: new Pager(PAGE_SIZE) };
}

async function listMoreKeys(prefix, plan) {
	try {
		const { kvs } = await range({ ...prefixRange(prefix), keys_only: true, revision: plan.revision, limit: plan.pager.limit });
		if (kvs.length > plan.keys.length) plan.keys = kvs.map(({ key }) => key);
	} catch (error) {
		if (!(error instanceof ApiError)) throw error;
		plan.pager.limit = plan.keys.length;
		showToast(error.sentence, { isFailure: true });
	}
	redraw();
}

// Deletes the keys that the prefix had at `revision`, and none that were created since. It takes several transactions.
async function deleteListedKeys(prefix, revision, setProgress) {
	const { kvs } = await range({ ...prefixRange(prefix), keys_only: true, revision });
	let deleted = 0;
	while (kvs.length) {
		const success = kvs.splice(0, DELETES_PER_TXN).map(({ key }) => deleteOp({ key }));
		const { responses } = await call('kv/txn', { success }).catch((error) => {
			if (deleted) showToast(`Deleted ${pluralize(deleted, 'key')} before the failure.`, { isFailure: true });
			throw error;
		});
		deleted += responses.filter((each) => each.response_delete_range.deleted > 0).length;
		setProgress(`${pluralize(kvs.length, 'key')} left`);
	}
	return `Deleted ${pluralize(deleted, 'key')}.`;
}

const deletePrefix = (prefix) =>
	confirm({
		title: 'Delete all keys with this prefix?',
		label: ({ count }) => `Delete ${pluralize(count, 'key')}`,
		isDangerous: true,
		canForce: true,
		forceLabel: 'Delete only these keys, even if they change',
		read: () => planDeletion(prefix),
		facts: ({ count, newest, keys }) => [
			pluralize(count, 'key'),
			...(newest ? [`last modified: ${formatKey(newest.key)} at revision ${newest.revision}`] : []),
			...keys.slice(0, PAGE_SIZE).map(formatKey),
		],
		refusal: ({ count }) =>
			canDeletePrefix(prefix)
				? !count && `No key begins with ${formatKey(prefix)}.`
				: `You have no permission to delete all keys that begin with ${formatKey(prefix)}.`,
		view: (plan) => [
			paragraph(`This deletes ${pluralize(plan.count, 'key')} with the prefix `, keyText(prefix), ':'),
			renderKeyList(plan.keys),
			plan.pager.renderMore(plan.count, () => listMoreKeys(prefix, plan)),
		],
		apply: async ({ revision }, { isForced }, setProgress) => {
			if (isForced) return deleteListedKeys(prefix, revision, setProgress);
			const keys = prefixRange(prefix);
			const response = await writeIf({ ...keys, result: 'LESS', mod_revision: revision + 1 }, deleteOp(keys));
			return `Deleted ${pluralize(response.response_delete_range.deleted ?? 0, 'key')}.`;
		},
	});
