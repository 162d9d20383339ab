// A virtualized tree of keys, split at slashes. Each level is loaded page by page when it is expanded, and only visible
// rows are in the DOM, so it is as fast with a million keys as with ten.

import { call, countRanges, range } from './api.js';
import { h, render } from './dom.js';
import { formatCount, formatKey, prefixEnd, toBytes } from './format.js';

const PAGE_SIZE = 200;
const MAX_RANGE_REQUESTS = 8; // after this many, a level is listed with one Usage request instead
const OVERSCAN_ROWS = 12; // rendered above and below the viewport

// Maps Kubernetes resource names to key path segments. Each line is a segment followed by kubectl's aliases for it.
const KUBERNETES_RESOURCES = new Map(
	`configmaps configmap cm
controllers replicationcontrollers replicationcontroller rc
cronjobs cronjob cj
customresourcedefinitions customresourcedefinition crds crd
daemonsets daemonset ds
deployments deployment deploy
events event ev
horizontalpodautoscalers horizontalpodautoscaler hpa
ingress ingresses ing
jobs job
leases lease
minions nodes node no
namespaces namespace ns
networkpolicies networkpolicy netpol
persistentvolumeclaims persistentvolumeclaim pvc
persistentvolumes persistentvolume pv
pods pod po
replicasets replicaset rs
secrets secret
serviceaccounts serviceaccount sa
services/endpoints endpoints ep
services/specs services service svc
statefulsets statefulset sts
storageclasses storageclass sc`
		.split('\n')
		.flatMap((line) => line.split(' ').map((name, _, [path]) => [name, `/${path}/`])),
);

// Parses a search into alternative lists of substrings. A key matches a list if it contains all of them. If one list
// matches nothing, the next is tried. "pod web" and "pod/web" mean the pods with "web" in their keys.
function parseSearch(text) {
	const words = text.split(/\s+/).filter(Boolean).map(toBytes);
	const [, kind, rest] = text.match(/^([a-z]+)(?:\s+|\/)(\S.*)$/i) ?? [],
		path = KUBERNETES_RESOURCES.get(kind?.toLowerCase());
	return path ? [[path, ...rest.split(/[\s/]+/).map(toBytes)], words] : [words];
}

// Creates the row for all keys with the prefix `name`. `end` is the range end, and `count` includes the changes up to
// `countRevision`.
const newGroup = (name, level, label) => ({
	name,
	level,
	label,
	end: prefixEnd(name),
	count: null,
	countRevision: 0,
	rows: null,
	matchCount: 0, // the number of trailing rows that are search results; the others are sorted by key
	next: '', // the first key of the next page; null after the last page
	open: false,
	pendingLoad: null,
	pendingCount: null,
	loadFailed: false,
});

const childLabel = (node, name) => formatKey(node.level ? name.slice(node.name.length) : name);
const childGroup = (node, name) => newGroup(name, node.level + 1, childLabel(node, name));
const childLeaf = (node, name, label = childLabel(node, name)) => ({ name, level: node.level + 1, label, leaf: true });

// Returns the prefix of the child group that contains `key`, or null for a leaf. A slash right after `prefix` does not
// end a group: /registry/a is in /registry/, not in /.
function childPrefix(key, prefix) {
	const slash = key.indexOf('/', prefix.length + 1);
	return slash < 0 ? null : key.slice(0, slash + 1);
}

// Binary search in the first `length` rows: returns the index of the first row that does not end before `key`.
function findRowIndex(key, rows, length) {
	let low = 0,
		high = length;
	while (low < high) {
		const middle = (low + high) >> 1,
			{ leaf, name, end } = rows[middle];
		if (leaf ? name >= key : end === '\0' || end > key) high = middle;
		else low = middle + 1;
	}
	return low;
}

export class Tree {
	constructor({ onSelect, onError, readableRanges, onEmptyChange }) {
		this.onSelect = onSelect;
		this.onError = onError;
		this.readableRanges = readableRanges;
		this.onEmptyChange = onEmptyChange;
		this.visibleRows = [];
		this.activeIndex = 0;
		this.selectedKey = null;
		this.newHighlights = new Map(); // highlight classes of changed rows, by name
		this.oldHighlights = new Map();
		this.rowContainer = h('div', { class: 'rows' });
		this.element = h(
			'div',
			{
				class: 'tree',
				role: 'tree',
				tabindex: 0,
				'aria-label': 'Keys',
				onscroll: () => this.draw(),
				onkeydown: (event) => this.onKeyDown(event),
			},
			this.rowContainer,
		);
		this.height = matchMedia('(pointer: coarse)').matches ? 40 : 26;
		new ResizeObserver(() => this.draw()).observe(this.element);
	}

	// Shows the keys that start with `text`, followed by other keys that contain its words. Without a text it shows all
	// keys, or the ranges that the user can read.
	async setRoot(text) {
		const readableRanges = this.readableRanges(),
			prefix = readableRanges.length ? '' : toBytes(text);
		this.root = newGroup(prefix, 0, prefix);
		this.root.open = true;
		if (text) {
			const ranges = readableRanges.length ? readableRanges : [['\0', '\0']];
			this.root.searches = parseSearch(text).flatMap((parts) => ranges.map(([key, end]) => ({ key, end, parts })));
			this.root.isSearching = !prefix; // a prefix scan could exceed the user's permissions
		}
		this.activeIndex = 0;
		this.element.scrollTop = 0;
		if (readableRanges.length && !text) {
			this.root.rows = readableRanges.map(([key, end]) => {
				if (!end) return childLeaf(this.root, key);
				return { ...newGroup(key, 1, key === '\0' ? 'all keys' : formatKey(key)), end };
			});
			this.root.next = null;
			this.layout();
			await this.loadCounts(this.root.rows);
		} else await this.load(this.root);
		const [only, ...others] = this.root.rows ?? [];
		if (only && !only.leaf && !others.length) await this.toggle(only, true);
	}

	// Loads the next page of a level. The scan skips over each group, however many keys it has.
	async load(node) {
		if (node.next !== null)
			await (node.pendingLoad ??= this.fetchPage(node).finally(() => {
				node.pendingLoad = null;
				if (node.next !== null) this.scheduleLayout(); // loads the next page if its placeholder is visible
			}));
	}

	async fetchPage(node) {
		const root = this.root;
		let newRows = [];
		try {
			if (node.isSearching) {
				await this.fetchMatches(node, root);
				return;
			}
			let start = node.next || node.name || '\0',
				limit = 8,
				requests = 0;
			while (start !== null && newRows.length < PAGE_SIZE) {
				const listed = requests++ === MAX_RANGE_REQUESTS && !node.rows ? await this.fetchGroups(node) : null;
				if (listed) {
					({ rows: newRows, next: start } = listed);
					break;
				}
				const { kvs, more } = await range({ key: start, range_end: node.end, limit, keys_only: true });
				let groupEnd = '';
				for (const { key } of kvs) {
					if (key < groupEnd) continue;
					const name = childPrefix(key, node.name);
					if (name) {
						groupEnd = prefixEnd(name);
						newRows.push(childGroup(node, name));
					} else newRows.push(childLeaf(node, key, childLabel(node, key) || '(the prefix itself)'));
				}
				const last = kvs.at(-1)?.key;
				start = !more ? null : last < groupEnd ? groupEnd : `${last}\0`;
				// Grow the limit for runs of leaves, and shrink it for groups, of which only the first key is needed.
				limit = last < groupEnd ? Math.max(8, limit >> 1) : Math.min(PAGE_SIZE, limit * 4);
			}
			node.next = start;
			node.rows = [...(node.rows ?? []), ...newRows];
			if (start === null && node.searches) {
				node.isSearching = true;
				node.next = '';
				if (!node.rows.length) await this.fetchMatches(node, root);
			}
		} catch (error) {
			node.rows ??= [];
			node.next = null;
			node.loadFailed = true;
			this.onError(error);
		}
		if (root !== this.root) return;
		this.layout();
		this.loadCounts(newRows);
	}

	// Loads the next page of search results. The member scans up to a million keys per request.
	async fetchMatches(node, root) {
		const newRows = [];
		while (node.searches.length && !newRows.length && root === this.root) {
			const [search] = node.searches,
				{ key, end, parts } = search;
			const { keys = [], next_key: next } = await call('insight/search', {
				key: btoa(key),
				range_end: btoa(end),
				parts: parts.map(btoa),
			});
			for (const name of keys.map(atob))
				if (!node.name || !name.startsWith(node.name)) newRows.push(childLeaf(node, name));
			if (next) search.key = atob(next);
			else node.searches.shift();
			node.matchCount += newRows.length;
			if (newRows.length) node.searches = node.searches.filter((candidate) => candidate.parts === parts);
		}
		node.next = node.searches.length ? '' : null;
		node.rows = [...(node.rows ?? []), ...newRows];
		if (root === this.root) this.layout();
	}

	// Fetches the first thousand groups of a level with their counts, in one request. Returns null if the level also has
	// leaves, or if the user cannot read all of it.
	async fetchGroups(node) {
		if (node.end !== prefixEnd(node.name)) return null; // a permitted range need not be a prefix
		const request = { grouping: { prefix: btoa(node.name) }, keys_only: true };
		const { header, groups = [], count: groupCount } = await call('insight/usage', request).catch(() => ({}));
		const names = groups.map(({ prefix }) => atob(prefix ?? ''));
		if (!names.length || names.includes(node.name)) return null;
		return {
			rows: names.map((name, index) => ({
				...childGroup(node, name),
				count: Number(groups[index].keys),
				countRevision: Number(header.revision),
			})),
			next: Number(groupCount) > names.length ? prefixEnd(names.at(-1)) : null,
		};
	}

	async loadCounts(rows) {
		const groups = rows.filter((row) => !row.leaf && row.count === null);
		if (!groups.length) return;
		const pendingCount = countRanges(groups.map(({ name, end }) => [name || '\0', end])).catch(
			() => [], // the user may lack permission for a part of the group
		);
		for (const group of groups) group.pendingCount = pendingCount;
		const counts = await pendingCount;
		for (const group of groups) group.pendingCount = null;
		counts.forEach(([count, countRevision], index) => Object.assign(groups[index], { count, countRevision }));
		this.draw();
	}

	async toggle(row, open = !row.open) {
		row.open = open;
		this.layout();
		if (!open) return;
		if (!row.rows) await this.load(row);
		const [only, ...others] = row.rows;
		if (only && !only.leaf && !others.length && row.next === null) await this.toggle(only, true);
	}

	// Expands the loaded ancestors of a key, and scrolls to it.
	async reveal(key) {
		this.selectedKey = key;
		let node = this.root;
		while (node?.rows) {
			const row = node.rows.find(({ name, end, leaf }) =>
				leaf ? name === key : name <= key && (end === '\0' || key < end),
			);
			if (!row) break;
			if (row.leaf) {
				this.moveTo(this.visibleRows.indexOf(row));
				const third = this.element.clientHeight / 3,
					above = this.activeIndex * this.height - third;
				this.element.scrollTop = above < third ? 0 : above;
				break;
			}
			await this.toggle(row, true);
			node = row;
		}
		this.draw();
	}

	// Flattens the expanded levels into one list of rows, and draws it.
	layout() {
		const rows = [];
		const add = (node) => {
			node.rows?.forEach((row, index) => {
				rows.push(row);
				row.position = index + 1;
				row.siblingCount = node.next === null ? node.rows.length : -1;
				if (row.open) add(row);
			});
			if (node.next !== null)
				rows.push({ more: node, level: node.level + 1, label: node.rows?.length ? 'more…' : 'Loading…' });
		};
		add(this.root);
		this.visibleRows = rows;
		this.onEmptyChange(!rows.length && !this.root.loadFailed);
		this.activeIndex = Math.min(this.activeIndex, Math.max(0, rows.length - 1));
		this.draw();
	}

	draw() {
		const { scrollTop, clientHeight } = this.element,
			height = this.height;
		const first = Math.max(0, Math.floor(scrollTop / height) - OVERSCAN_ROWS);
		const rendered = this.visibleRows.slice(first, Math.ceil((scrollTop + clientHeight) / height) + OVERSCAN_ROWS);
		this.rowContainer.style.height = `${this.visibleRows.length * height}px`;
		render(
			this.rowContainer,
			rendered.map((row, index) => this.renderRow(row, first + index)),
		);
		if (this.visibleRows[this.activeIndex])
			this.element.setAttribute('aria-activedescendant', `row-${this.activeIndex}`);
		for (const { more } of rendered) if (more && !more.pendingLoad) queueMicrotask(() => this.load(more));
	}

	renderRow(row, index) {
		const { name, level, label, leaf, open, more } = row;
		const className = [
			'row',
			leaf ? 'leaf' : '',
			index === this.activeIndex ? 'active' : '',
			leaf && name === this.selectedKey ? 'selected' : '',
			more ? 'loading' : '',
			this.newHighlights.get(name) ?? this.oldHighlights.get(name) ?? '',
		]
			.join(' ')
			.replace(/ +/g, ' ')
			.trim();
		return h(
			'div',
			{
				id: `row-${index}`,
				class: className,
				role: 'treeitem',
				title: more ? null : formatKey(name),
				'aria-level': level,
				'aria-expanded': leaf || more ? null : String(open),
				'aria-selected': String(leaf === true && name === this.selectedKey),
				'aria-setsize': row.siblingCount,
				'aria-posinset': row.position,
				style: { transform: `translateY(${index * this.height}px)`, 'padding-left': `${level * 14 - 4}px` },
				onclick: () => {
					this.activeIndex = index;
					this.activate(row);
				},
			},
			h('span', { class: 'expander', 'aria-hidden': 'true' }, leaf || more ? '' : open ? '▾' : '▸'),
			h('span', { class: 'label' }, label),
			!leaf && !more && row.count !== null && h('span', { class: 'count' }, formatCount(row.count)),
		);
	}

	activate(row) {
		if (row.leaf) this.onSelect(row.name);
		else if (!row.more) this.toggle(row);
		this.draw();
	}

	onKeyDown(event) {
		const row = this.visibleRows[this.activeIndex],
			page = Math.floor(this.element.clientHeight / this.height) - 1;
		const offsets = { ArrowDown: 1, ArrowUp: -1, PageDown: page, PageUp: -page, Home: -Infinity, End: Infinity };
		if (!row || event.ctrlKey || event.metaKey || event.altKey) return;
		if (event.key in offsets) this.moveTo(this.activeIndex + offsets[event.key]);
		else if (event.key === 'Enter' || event.key === ' ') this.activate(row);
		else if (event.key === 'ArrowRight' && !row.leaf)
			row.open ? this.moveTo(this.activeIndex + 1) : this.toggle(row, true);
		else if (event.key === 'ArrowLeft') {
			if (row.open) this.toggle(row, false);
			else {
				const parent = this.visibleRows.findLastIndex(
					(candidate, index) => index < this.activeIndex && candidate.level < row.level,
				);
				if (parent >= 0) this.moveTo(parent);
			}
		} else return;
		event.preventDefault();
		event.stopPropagation();
	}

	moveTo(index) {
		this.activeIndex = Math.max(0, Math.min(this.visibleRows.length - 1, index));
		const rowTop = this.activeIndex * this.height,
			{ scrollTop, clientHeight } = this.element;
		if (rowTop < scrollTop) this.element.scrollTop = rowTop;
		else if (rowTop + this.height > scrollTop + clientHeight)
			this.element.scrollTop = rowTop + this.height - clientHeight;
		this.draw();
	}

	// Applies a watch event to the loaded levels below `node`, and briefly highlights the affected rows.
	applyEvent(event, node = this.root) {
		const { key, deleted } = event;
		let row = null,
			index = 0,
			sortedLength = 0;
		if (node.isSearching && !(node.name && key.startsWith(node.name))) {
			if (node.rows?.some((row) => row.leaf && row.name === key)) this.highlight(key, deleted ? 'deleted' : 'changed');
			return;
		}
		for (;;) {
			// The response in flight may be older than the event.
			if (node.pendingLoad) return void node.pendingLoad.then(() => this.applyEvent(event, node));
			if (!node.rows || (!node.name.startsWith('\0') && key < node.name)) return;
			sortedLength = node.rows.length - node.matchCount;
			index = findRowIndex(key, node.rows, sortedLength);
			row = node.rows[index];
			if (index === sortedLength || row.leaf || row.name > key) break;
			this.countEvent(event, node, row);
			this.highlight(row.name, 'changed');
			node = row;
		}
		if (index < sortedLength && row.leaf && row.name === key) {
			row.deleted = deleted;
			this.highlight(key, deleted ? 'deleted' : 'changed');
			if (deleted) this.scheduleRemoval(node);
		} else if (!deleted && (index < sortedLength || node.next === null || node.isSearching)) {
			const name = childPrefix(key, node.name);
			const added = name ? { ...childGroup(node, name), count: 1 } : childLeaf(node, key);
			node.rows.splice(index, 0, added);
			this.highlight(added.name, 'changed');
		}
		this.scheduleLayout();
	}

	async countEvent({ deleted, version, revision }, node, row) {
		while (row.pendingCount) await row.pendingCount;
		if (row.count === null || revision <= row.countRevision) return;
		row.count += deleted ? -1 : Number(version === 1);
		if (row.count < 1) this.removeIfEmpty(node, row);
		this.scheduleLayout();
	}

	// Removes a group that lost its last key, if a recount confirms it. The user's permitted ranges always stay.
	async removeIfEmpty(node, row) {
		row.count = null;
		await this.loadCounts([row]);
		row.deleted = row.count === 0 && !(node === this.root && this.readableRanges().length);
		if (row.deleted) this.scheduleRemoval(node);
	}

	// Removes deleted rows after a short delay. A group that gained keys in the meantime stays.
	scheduleRemoval(node) {
		node.removalTimer ??= setTimeout(() => {
			node.removalTimer = null;
			node.rows = node.rows.filter((row) => !row.deleted || row.count > 0 || row.pendingCount);
			this.scheduleLayout();
		}, 600);
	}

	// Highlights a row for 0.5 to 1 s. All rows share one timer, because thousands of timers would stall the page.
	highlight(name, className) {
		this.newHighlights.set(name, className);
		this.fadeTimer ??= setTimeout(() => this.fade(), 500);
		this.scheduleLayout();
	}

	fade() {
		this.oldHighlights = this.newHighlights;
		this.newHighlights = new Map();
		this.fadeTimer = this.oldHighlights.size ? setTimeout(() => this.fade(), 500) : null;
		this.scheduleLayout();
	}

	scheduleLayout() {
		this.layoutFrame ??= requestAnimationFrame(() => {
			this.layoutFrame = null;
			this.layout();
		});
	}
}
