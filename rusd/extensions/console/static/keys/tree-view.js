// Draws the key tree, and handles its keyboard. Only visible rows are in the DOM, so it is as fast with a million keys as
// with ten.

import { encodePath, formatKey } from '../bytes.js';
import { h, redraw } from '../dom.js';
import { formatCount } from '../format.js';

const OVERSCAN_ROWS = 12; // drawn above and below the viewport
const ROW_HEIGHT = matchMedia('(pointer: coarse)').matches ? 40 : 26;

export class TreeView {
	cursor = null; // the row to which the user has moved; other clients' changes shift its index, or remove it
	#lastIndex = 0;
	scrollTop = 0;
	element = null;
	keyToShow = null; // the cursor moves to this key once it has a row
	mustScroll = false;

	constructor(tree) {
		this.tree = tree;
	}

	// The index of the cursor's row, or -1 if there is none. A row that takes the place of a deleted one is not selected.
	get activeIndex() {
		const { rows } = this.tree;
		if (!this.cursor) return -1;
		if (rows[this.#lastIndex] !== this.cursor) {
			const { start, level, isLeaf, more } = this.cursor;
			const index = rows.findIndex((row) => row.start === start && row.level === level && row.isLeaf === isLeaf && row.more === more);
			if (index < 0) return -1;
			[this.cursor, this.#lastIndex] = [rows[index], index];
		}
		return this.#lastIndex;
	}

	view(selectedKey) {
		const { rows } = this.tree;
		const wanted = this.keyToShow ? rows.findIndex((row) => row.isLeaf && row.name === this.keyToShow) : -1;
		if (wanted >= 0) this.moveTo(wanted);
		const { activeIndex } = this;
		const first = Math.max(0, Math.floor(this.scrollTop / ROW_HEIGHT) - OVERSCAN_ROWS);
		const drawn = rows.slice(first, Math.ceil((this.scrollTop + innerHeight) / ROW_HEIGHT) + OVERSCAN_ROWS);
		return h(
			'div',
			{
				key: this,
				class: 'tree',
				role: 'tree',
				tabindex: 0,
				'aria-label': 'Keys',
				'aria-activedescendant': drawn[activeIndex - first] && `row-${activeIndex}`,
				onfocus: () => (this.cursor ??= rows[0]),
				onscroll: ({ target }) => (this.scrollTop = target.scrollTop),
				onkeydown: (event) => this.onKeyDown(event),
				ondraw: (element) => this.afterDraw(element, drawn),
			},
			h(
				'div',
				{ class: 'rows', style: { height: `${rows.length * ROW_HEIGHT}px` } },
				drawn.map((row, index) => this.renderRow(row, first + index, activeIndex, selectedKey)),
			),
		);
	}

	afterDraw(element, drawn) {
		this.element = element;
		for (const { more } of drawn) if (more) this.tree.load(more);
		if (!this.mustScroll || !element.clientHeight) return; // a phone hides the tree while a key is open
		this.mustScroll = false;
		const top = this.#lastIndex * ROW_HEIGHT;
		element.scrollTop = Math.min(top, Math.max(element.scrollTop, top + ROW_HEIGHT - element.clientHeight));
		this.scrollTop = element.scrollTop;
		redraw();
	}

	renderRow(row, index, activeIndex, selectedKey) {
		const isGroup = !row.isLeaf && !row.more;
		const isSelected = Boolean(row.isLeaf) && row.name === selectedKey;
		const isExpanded = isGroup && this.tree.isExpanded(row);
		const classes = [
			'row',
			row.isLeaf && 'leaf',
			row.more && 'loading',
			index === activeIndex && 'active',
			isSelected && 'selected',
		];
		return h(
			'div',
			{
				key: row,
				id: `row-${index}`,
				class: [...classes, this.tree.highlightOf(row)].filter(Boolean).join(' '),
				role: 'treeitem',
				title: row.name && (row.title ??= formatKey(row.name)),
				'aria-level': row.level,
				'aria-expanded': isGroup && String(isExpanded),
				'aria-selected': String(isSelected),
				'aria-setsize': row.siblingCount,
				'aria-posinset': row.position,
				style: { transform: `translateY(${index * ROW_HEIGHT}px)`, paddingLeft: `${row.level * 14 - 4}px` },
				onclick: () => this.activate(row),
			},
			h('span', { class: 'expander', 'aria-hidden': 'true' }, isGroup && (isExpanded ? '▾' : '▸')),
			h('span', { class: 'label' }, row.label),
			isGroup && row.count !== null && h('span', { class: 'count' }, formatCount(row.count)),
		);
	}

	activate(row) {
		Object.assign(this, { cursor: row, keyToShow: null, mustScroll: true });
		if (row.more) return;
		if (row.isLeaf) location.hash = `#/keys/${encodePath(row.name)}`;
		else if (this.tree.isExpanded(row)) this.tree.collapse(row);
		else this.tree.expand(row);
	}

	moveTo(index) {
		this.#lastIndex = Math.max(0, Math.min(this.tree.rows.length - 1, index));
		this.cursor = this.tree.rows[this.#lastIndex];
		this.keyToShow = null;
		this.mustScroll = true;
	}

	onKeyDown(event) {
		const { tree, activeIndex } = this;
		const row = tree.rows[activeIndex];
		if (event.ctrlKey || event.metaKey || event.altKey) return;
		const page = Math.floor(this.element.clientHeight / ROW_HEIGHT) - 1;
		const offsets = { ArrowDown: 1, ArrowUp: -1, PageDown: page, PageUp: -page, Home: -Infinity, End: Infinity };
		const offset = offsets[event.key];
		const isExpanded = row && tree.isExpanded(row);
		// If the cursor's row is gone, the next one already has its index.
		if (offset) this.moveTo(this.#lastIndex + offset - Number(!row && offset > 0));
		else if (!row) return;
		else if (event.key === 'Enter' || event.key === ' ') this.activate(row);
		else if (event.key === 'ArrowRight' && isExpanded) this.moveTo(activeIndex + 1);
		else if (event.key === (isExpanded ? 'ArrowLeft' : 'ArrowRight') && !row.isLeaf) this.activate(row);
		else if (event.key === 'ArrowLeft' && row.level > 1)
			this.moveTo(tree.rows.findLastIndex(({ level }, index) => index < activeIndex && level < row.level));
		else return;
		event.preventDefault();
		event.stopPropagation();
	}
}
