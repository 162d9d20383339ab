// The usage of the prefix quotas. It is polled on every page, because a full quota is among the cluster's problems.

import { call, ifRefused } from '../api.js';
import { formatKey } from '../bytes.js';
import { h } from '../dom.js';
import { formatBytes, formatCount, pluralize } from '../format.js';
import { isAdmin } from '../permissions.js';
import { Resource, show } from '../resource.js';
import { button, muted, renderGauge, renderTable } from '../widgets.js';

const WARNING_FULLNESS = 0.8;
const MIN_CHILDREN = 5;

export let quotas = null;

// Only root may list the quotas.
export function pollQuotas(signal) {
	quotas = new Resource(signal, 2000, async () => {
		const response = isAdmin() && (await call('quota/list', { serializable: true }).catch(ifRefused({})));
		return { list: response.quotas ?? [], findings: response.findings ?? [] };
	});
}

export const prefixText = ({ prefix = '' }) => formatKey(atob(prefix)) || '""';

const renderCell = (format, max, used = 0) =>
	h('td', {}, max && renderGauge(Number(used), Number(max)), h('small', {}, format(used), max && ` of ${format(max)}`));

// Shows the five fullest children of a quota and all that are nearly full, until its prefix is in the set `expanded`.
function renderRows({ quota, usage, omitted = 0, is_counting: isCounting }, expanded) {
	const notes = [
		quota.each_child && `each child of ${prefixText(quota)}`,
		quota.warn_only && 'warn only',
		isCounting && 'still counting',
	];
	const listed = usage.filter(
		({ fullness }, index) => index < MIN_CHILDREN || fullness > WARNING_FULLNESS || expanded.has(quota.prefix),
	);
	const rest = usage.length - listed.length + Number(omitted);
	const restText = `and ${pluralize(rest, 'more child', 'more children')} of ${prefixText(quota)}`;
	return [
		listed.map((each) =>
			h(
				'tr',
				{},
				h('th', { scope: 'row' }, prefixText(each), h('small', {}, notes.filter(Boolean).join(', '))),
				renderCell(formatBytes, quota.max_bytes, each.size),
				renderCell(formatCount, quota.max_keys, each.keys),
			),
		),
		rest > 0 &&
			h(
				'tr',
				{ key: quota.prefix ?? '' },
				h(
					'td',
					{ colspan: 3 },
					listed.length < usage.length ? button(restText, () => expanded.add(quota.prefix)) : muted(restText),
				),
			),
	];
}

export function renderQuotas(expanded) {
	if (!quotas.value?.list.length)
		return quotas.error && h('p', { class: 'error' }, `The prefix quotas cannot be listed: ${quotas.error.message}.`);
	return h(
		'section',
		{},
		show(quotas, ({ list }) =>
			renderTable(
				'quotas',
				['Prefix quota', 'Size of keys and values', 'Keys'],
				list.map((each) => renderRows(each, expanded)),
			),
		),
	);
}
