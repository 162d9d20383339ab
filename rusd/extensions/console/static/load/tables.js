// The tables of the Load page: the busiest prefixes and clients, and the storage by prefix.

import { formatKey } from '../bytes.js';
import { h } from '../dom.js';
import { formatBytes, formatCount, formatRate, pluralize } from '../format.js';
import { button, empty, muted, renderTable } from '../widgets.js';

const MAX_TOP_ROWS = 8;
const OPERATIONS = ['reads', 'writes', 'events'];
const BYTES = ['read_bytes', 'written_bytes', 'event_bytes'];
const sumOf = (record, fields) => fields.reduce((sum, field) => sum + Number(record[field] ?? 0), 0);

// Draws a stacked bar from [[class, fraction], …].
function renderBar(parts) {
	let offset = 0;
	return h(
		'svg',
		{ class: 'bar', viewBox: '0 0 100 8', preserveAspectRatio: 'none', 'aria-hidden': 'true' },
		parts.map(([name, fraction]) => {
			const x = offset;
			offset += 100 * fraction;
			return h('rect', { class: name, x: x.toFixed(2), width: (100 * fraction).toFixed(2), height: 8 });
		}),
	);
}

// Draws a response of Insight.Top.
export function renderTop({ milliseconds, prefixes = [], clients = [], users = [], total = {} }) {
	const seconds = milliseconds / 1000;
	// The load may be spread over more prefixes and keys than the table has rows.
	const listed = prefixes.slice(0, MAX_TOP_ROWS - 1);
	const remainder = (field) => [field, sumOf(total, [field]) - listed.reduce((sum, load) => sum + sumOf(load, [field]), 0)];
	const groups = [...listed, Object.fromEntries([...OPERATIONS, ...BYTES].map(remainder))];
	const max = Math.max(0, ...[...groups, ...clients, ...users].map((load) => sumOf(load, OPERATIONS)));
	const renderRow = (load, unnamed) =>
		h(
			'tr',
			{},
			h(
				'th',
				{ scope: 'row' },
				formatKey(atob(load.name ?? '')) || unnamed,
				renderBar([['live', sumOf(load, OPERATIONS) / max]]),
			),
			OPERATIONS.map((kind) => h('td', {}, load[kind] ? formatRate(load[kind] / seconds) : '–')),
			h('td', {}, formatBytes(sumOf(load, BYTES) / seconds)),
		);
	const table = (title, loads, unnamed) => {
		const rows = loads.filter((load) => sumOf(load, OPERATIONS)).map((load) => renderRow(load, unnamed));
		return rows.length > 0 && renderTable('top', [title, 'Reads', 'Writes', 'Events', 'Bytes'], rows.slice(0, MAX_TOP_ROWS));
	};
	if (!max) return empty('No requests. Requests to other members are not included.');
	return h(
		'div',
		{ class: 'pair' },
		table('Prefix or key', groups, 'others'),
		h(
			'div',
			{},
			table('Client', clients, 'JSON gateway'),
			users.some(({ name }) => name) && table('User', users, 'unauthenticated'),
		),
	);
}

export function renderBreadcrumbs(prefix, onSelect) {
	const crumb = ({ index, 0: part }) => button(formatKey(part), () => onSelect(prefix.slice(0, index + part.length)), 'quiet');
	return h(
		'p',
		{ class: 'breadcrumbs' },
		button('all keys', () => onSelect(''), 'quiet'),
		[...prefix.matchAll(/[^][^/]*\/?/g)].map(crumb),
	);
}

// Draws a response of Insight.Usage, like `rusd ctl du`.
export function renderUsage({ groups = [], count }, prefix, onSelect) {
	if (!groups.length) return empty('There are no keys.');
	const max = Math.max(1, ...groups.map((group) => sumOf(group, ['size', 'old_size'])));
	const renderRow = ({ prefix: encoded = '', keys, size = 0, old_size: oldSize = 0 }) => {
		const name = atob(encoded);
		const title =
			name === prefix
				? muted('(keys at this level)')
				: button(formatKey(name.slice(prefix.length)), () => onSelect(name), 'quiet');
		return h(
			'tr',
			{ key: name },
			h('th', { scope: 'row' }, title),
			[formatCount(keys), formatBytes(size), formatBytes(oldSize)].map((text) => h('td', {}, text)),
			h(
				'td',
				{},
				renderBar([
					['live', size / max],
					['old', oldSize / max],
				]),
			),
		);
	};
	return [
		renderTable('usage', ['Prefix', 'Keys', 'Live size', 'History size', ' Share'], groups.map(renderRow)),
		empty(
			count > groups.length && `${pluralize(count - groups.length, 'smaller prefix is', 'smaller prefixes are')} not shown. `,
			'These sizes are estimates, and include the metadata of each revision. Prefix quotas count only keys and values.',
		),
	];
}
