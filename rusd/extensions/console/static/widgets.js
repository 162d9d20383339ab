// Small views that several pages share.

import { encodePath, formatKey } from './bytes.js';
import { showToast } from './dialog.js';
import { h } from './dom.js';
import { formatCount, formatLeaseId } from './format.js';

export const button = (text, onclick, className) => h('button', { type: 'button', class: className, onclick }, text);
export const toggleButton = (text, isPressed, onclick) =>
	h('button', { key: text, class: 'quiet', 'aria-pressed': String(isPressed), onclick }, text);
export const paragraph = (...children) => h('p', {}, children);
export const warning = (...children) => h('p', { class: 'warning' }, children);
export const muted = (...children) => h('span', { class: 'muted' }, children);
export const empty = (...children) => h('p', { class: 'empty' }, children);
export const headline = (text) => h('h1', { class: 'headline' }, text);
export const keyText = (key) => h('code', {}, formatKey(key));
export const keyLink = (key) => h('a', { key, href: `#/keys/${encodePath(key)}` }, formatKey(key));
export const leaseLink = (id) => h('a', { href: `#/leases/${formatLeaseId(id)}` }, formatLeaseId(id));

// Draws [[name, value], …] as a description list. False pairs are left out.
export const renderPairs = (className, pairs) =>
	h(
		'dl',
		{ class: className },
		pairs.filter(Boolean).map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value))),
	);

// A title that starts with a space is only for screen readers.
export function renderTable(className, titles, rows) {
	const header = (title) => h('th', { scope: 'col' }, title[0] === ' ' ? h('span', { class: 'visually-hidden' }, title) : title);
	return h('table', { class: className }, h('thead', {}, h('tr', {}, titles.map(header))), h('tbody', {}, rows));
}

export function renderGauge(value, max) {
	const fraction = max > 0 ? Math.min(1, value / max) : 1;
	return h(
		'svg',
		{ class: `gauge ${fraction > 0.8 ? 'high' : ''}`, width: 92, height: 14, viewBox: '0 0 92 14', 'aria-hidden': 'true' },
		h('rect', { class: 'track', x: 0, y: 5, width: 92, height: 4, rx: 2 }),
		h('rect', { class: 'fill', x: 0, y: 5, width: Math.max(2, 92 * fraction).toFixed(1), height: 4, rx: 2 }),
	);
}

// Shows a long list one page at a time.
export class Pager {
	constructor(pageSize) {
		this.pageSize = pageSize;
		this.limit = pageSize;
	}

	slice(items) {
		return items.slice(0, this.limit);
	}

	// Draws a button while fewer than `total` items are shown, or if `isOpenEnded` says that there are more than `total`.
	// It calls `onMore` after it has raised the limit.
	renderMore(total, onMore, { isOpenEnded = false } = {}) {
		const onclick = () => {
			this.limit += this.pageSize;
			onMore?.();
		};
		const text = isOpenEnded ? 'Show more' : total > this.limit && `Show more (${formatCount(total - this.limit)} left)`;
		return text && h('p', { class: 'more' }, button(text, onclick));
	}
}

export const renderKeyList = (keys, renderKey = keyText) =>
	keys.length > 0 &&
	h(
		'ul',
		{ class: 'key-list', tabindex: 0, 'aria-label': 'Keys' },
		keys.map((key) => h('li', { key }, renderKey(key))),
	);

export async function copyToClipboard(text, report = 'Copied.') {
	try {
		await navigator.clipboard.writeText(text);
		showToast(report);
	} catch {
		showToast('Cannot copy: the browser allows clipboard access only over HTTPS or on localhost.', { isFailure: true });
	}
}

export function download(name, blob) {
	const href = URL.createObjectURL(blob);
	Object.assign(document.createElement('a'), { href, download: name }).click();
	setTimeout(() => URL.revokeObjectURL(href), 60000);
}
