// One key: its value, its metadata and its history.

import { ifRefused } from '../api.js';
import { decodeText, encodePath, formatKey } from '../bytes.js';
import { h } from '../dom.js';
import { formatAge, formatBytes, formatCount, formatDuration } from '../format.js';
import { fetchEntry, fetchHistory, fetchLease, secondsLeft } from '../kv.js';
import { canEdit } from '../permissions.js';
import { Resource, show } from '../resource.js';
import { cluster, requireLeader } from '../status.js';
import { formatsOf, loadYaml, renderValue, renderValueDiff } from '../values.js';
import { button, copyToClipboard, empty, leaseLink, muted, Pager, paragraph, renderPairs, toggleButton } from '../widgets.js';
import { changeLease, deleteKey, editValue, restoreRevision } from './actions.js';

const REVISIONS_PER_PAGE = 50;
const HIGHLIGHT_MS = 1500;

// Returns {entry, lease, lastChange, changedAt}. The value is fetched only if it is not the one in `previous`.
async function loadKey(key, previous) {
	requireLeader('Keys');
	const isSame = previous && (await fetchEntry(key, { keys_only: true }))?.revision === previous.entry?.revision;
	if (isSame) return { ...previous, lease: await loadLease(previous.entry) };
	const lastRevision = fetchHistory(key, { limit: 1, keys_only: true }).catch(ifRefused({ entries: [] }));
	const [entry, { entries }] = await Promise.all([fetchEntry(key), lastRevision]);
	const [lease] = await Promise.all([loadLease(entry), entry && loadYaml([entry])]);
	const lastChange = entries.find(({ revision }) => revision === entry?.revision);
	return { entry, lease, lastChange, changedAt: previous && Date.now() };
}

const loadLease = (entry) => entry?.lease && !cluster().role.lacksLeases && fetchLease(entry.lease).catch(ifRefused(null));

// Loads at least `limit` revisions, if there are as many, and gives each a `view` of what it changed.
async function loadRevisions(key, limit, previous) {
	requireLeader('Revisions');
	const { entries, compactRevision } = await fetchHistory(key, { limit: 1, keys_only: true });
	const isSame = previous?.compactRevision === compactRevision && previous.entries[0]?.revision === entries[0]?.revision;
	if (isSame && previous.limit === limit) return previous;
	let history = { entries: [], more: true };
	while (history.more && history.entries.length < limit) {
		const page = await fetchHistory(key, { limit: REVISIONS_PER_PAGE, before: history.entries.at(-1)?.revision });
		history = { ...page, limit, entries: [...history.entries, ...page.entries] };
	}
	await loadYaml(history.entries);
	history.entries.forEach((entry, index) => {
		const older = history.entries[index + 1];
		entry.view = !entry.deleted && (older && !older.deleted ? renderValueDiff(older, entry) : renderValue(entry));
	});
	return history;
}

const isText = (entry) => formatsOf(entry).some(([name]) => name === 'Text');

export class KeyDetail {
	format = null;
	revisions = null; // a Resource while the History tab is selected

	constructor(signal, key) {
		Object.assign(this, { signal, key });
		this.current = new Resource(signal, 1000, (previous) => loadKey(key, previous));
	}

	stop() {
		this.current.stop();
		this.revisions?.stop();
	}

	selectTab(isHistory) {
		this.revisions?.stop();
		const pager = (this.pager = new Pager(REVISIONS_PER_PAGE));
		this.revisions = isHistory ? new Resource(this.signal, 2000, (previous) => loadRevisions(this.key, pager.limit, previous)) : null;
	}

	edit() {
		const entry = this.current.value?.entry;
		if (canEdit(this.key) && (entry === null || (entry && isText(entry)))) editValue(this.key, entry);
	}

	view() {
		const parts = formatKey(this.key).split(/(?<=.\/)/);
		const entry = this.current.value?.entry;
		return [
			h(
				'header',
				{},
				h('a', { class: 'back', href: '#/keys', 'aria-label': 'Back to keys' }, '←'),
				h(
					'h1',
					{ class: 'path' },
					parts.map((part) => h('span', {}, part, h('wbr', {}))),
				),
				entry && this.renderActions(entry),
			),
			show(this.current, (current) => [
				entry
					? renderMetadata(current)
					: empty('This key does not exist. ', canEdit(this.key) && button('Create it', () => this.edit())),
				this.renderTabs(entry),
				this.revisions
					? show(this.revisions, (history) => this.renderHistory(history, entry))
					: entry && renderValue(entry, this.format),
			]),
		];
	}

	renderActions(entry) {
		const isEditable = canEdit(this.key);
		return h(
			'div',
			{ class: 'actions' },
			isEditable && isText(entry) && h('button', { onclick: () => this.edit(), title: 'Edit (e)' }, 'Edit'),
			isText(entry)
				? button('Copy', () => copyToClipboard(decodeText(entry.value)), 'quiet')
				: button('Copy as base64', () => copyToClipboard(btoa(entry.value), 'Copied as base64.'), 'quiet'),
			isEditable && button('Set expiry', () => changeLease(entry), 'quiet'),
			isEditable && button('Delete', () => deleteKey(entry), 'quiet destructive'),
		);
	}

	renderTabs(entry) {
		const tab = (title, isHistory) =>
			h(
				'button',
				{ role: 'tab', 'aria-selected': String(isHistory === Boolean(this.revisions)), onclick: () => this.selectTab(isHistory) },
				title,
			);
		const names = entry && !this.revisions ? formatsOf(entry).map(([name]) => name) : [];
		const selected = names.includes(this.format) ? this.format : names[0];
		return h(
			'div',
			{ class: 'tabs' },
			h('div', { role: 'tablist', 'aria-label': 'Key details' }, tab('Value', false), tab('History', true)),
			h(
				'span',
				{ class: 'formats' },
				names.map((name) => toggleButton(name, name === selected, () => (this.format = name))),
			),
		);
	}

	renderHistory({ entries, more, compactRevision }, current) {
		const canRestore = (entry) => !entry.deleted && entry.revision !== current?.revision && canEdit(this.key);
		const renderRevision = (entry) =>
			h(
				'li',
				{ key: entry.revision },
				paragraph(
					h('strong', {}, formatCount(entry.revision)),
					' ',
					muted(describeRevision(entry)),
					canRestore(entry) && button('Restore', () => restoreRevision(entry), 'quiet'),
				),
				entry.view,
			);
		const isCompacted = compactRevision > 1;
		return [
			h('ol', { class: 'history' }, entries.map(renderRevision)),
			more && this.pager.renderMore(0, () => this.revisions.refresh(), { isOpenEnded: true }),
			empty(
				!entries.length && 'No revisions were found. ',
				isCompacted && `The history before revision ${formatCount(compactRevision)} is compacted. `,
				isCompacted &&
					cluster().archive && [
						h('a', { href: `#/history/${encodePath(this.key)}` }, 'The History page'),
						' reads it from the backup.',
					],
			),
		];
	}
}

const describeRevision = ({ deleted, version, user, time }) => [
	deleted ? 'deleted' : version === 1 ? 'created' : `version ${formatCount(version)}`,
	user && ` by ${user}`,
	time > 0 && `, ${formatAge(time)}`,
];

const renderMetadata = ({ entry, lease, lastChange: { time, createdAt, user } = {}, changedAt }) =>
	renderPairs(Date.now() - changedAt < HIGHLIGHT_MS ? 'metadata changed' : 'metadata', [
		time > 0 && ['modified', [formatAge(time), user && ` by ${user}`]],
		createdAt > 0 && ['created', formatAge(createdAt)],
		['mod revision', formatCount(entry.revision)],
		['version', formatCount(entry.version)],
		['size', formatBytes(entry.value.length)],
		entry.lease && ['lease', [leaseLink(entry.lease), lease && ` expires in ${formatDuration(secondsLeft(lease))}`]],
	]);
