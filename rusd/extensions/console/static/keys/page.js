// The Keys page: the key tree, and beside it either one key or the latest changes.

import { decodePath, formatKey, parseKey } from '../bytes.js';
import { h, redraw } from '../dom.js';
import { formatCount, formatDuration, pluralize } from '../format.js';
import { canCreate, canDeleteAnyPrefix, covers } from '../permissions.js';
import { renderState, Resource } from '../resource.js';
import { renderCtlCommand } from '../shell.js';
import { button, empty, paragraph } from '../widgets.js';
import { createKey } from './actions.js';
import { choosePrefixToDelete } from './delete-prefix.js';
import { KeyDetail } from './detail.js';
import { loadListing } from './listing.js';

export class KeysPage {
	searchText = '';
	searchTimer = 0;
	expanded = new Set();
	detail = null;
	showsChanges = false; // a phone shows either the tree or the other pane
	wantsTreeFocus = false; // the user has left the search box by key, perhaps before its results have arrived
	revealedIn = null; // the listing in which the open key has been revealed

	constructor(signal) {
		this.signal = signal;
		signal.addEventListener('abort', () => this.listing.value?.feed.disconnect());
		this.list();
	}

	list() {
		const text = this.searchText.trim();
		this.listing?.stop();
		this.listing?.value?.feed.disconnect();
		this.listing = null;
		// After a restart of the member, the resource passes no previous value, but still has it.
		this.listing = new Resource(this.signal, 1000, (trusted, signal) =>
			loadListing({ text, expanded: this.expanded, previous: this.listing?.value, hasRestarted: !trusted }, signal),
		);
		redraw();
	}

	search(text, delayMs) {
		this.searchText = text;
		this.wantsTreeFocus = false;
		clearTimeout(this.searchTimer);
		this.searchTimer = setTimeout(() => this.list(), delayMs);
	}

	navigate(path) {
		this.detail?.stop();
		this.detail = path ? new KeyDetail(this.signal, decodePath(path)) : null;
		this.revealedIn = null;
		this.followsLink = true;
	}

	afterDraw(listing) {
		this.reveal(listing);
		if (!this.wantsTreeFocus || listing.text !== this.searchText.trim()) return;
		this.wantsTreeFocus = false;
		if (document.activeElement.id === 'search') listing.treeView.element.focus();
	}

	// Selects the open key in the tree. A linked key that is too far down a long level is searched for instead.
	async reveal(listing) {
		const { detail, followsLink } = this;
		if (!detail || this.revealedIn === listing) return;
		Object.assign(this, { revealedIn: listing, followsLink: false });
		listing.treeView.keyToShow = detail.key;
		if (!(await listing.tree.reveal(detail.key)) && followsLink && detail === this.detail) this.search(formatKey(detail.key), 0);
	}

	onKeyDown(event) {
		if (event.key !== 'e' || !this.detail) return;
		event.preventDefault(); // otherwise the "e" is typed into the editor
		this.detail.edit();
	}

	// The prefix that the actions propose: the group to which the user has moved in the tree, or else the searched one.
	get currentPrefix() {
		const { text = '', treeView } = this.listing.value ?? {};
		return treeView?.cursor?.name?.replace(/[^/]*$/, '') ?? (text.endsWith('/') ? parseKey(text) : '');
	}

	view() {
		const listing = this.listing.value;
		return h(
			'div',
			{ class: this.detail || this.showsChanges ? 'panes opened' : 'panes', ondraw: () => listing && this.afterDraw(listing) },
			h(
				'section',
				{ class: this.listing.error || listing?.feed.state === 'overloaded' ? 'index stale-tree' : 'index' },
				this.renderTools(),
				renderState(this.listing.error || !listing?.tree.error ? this.listing : { error: listing.tree.error }),
				listing && [this.renderHint(listing), listing.treeView.view(this.detail?.key)],
			),
			h(
				'section',
				{ class: 'detail', 'aria-label': 'Key', key: this.detail },
				this.detail?.view() ?? this.renderChanges(listing),
			),
		);
	}

	renderTools() {
		const onkeydown = (event) => {
			if (event.key === 'Escape') this.search('', 0);
			else if (event.key === 'ArrowDown' || event.key === 'Enter') this.wantsTreeFocus = true;
			else return;
			event.preventDefault();
		};
		return h(
			'div',
			{ class: 'tools' },
			h('input', {
				id: 'search',
				type: 'search',
				placeholder: 'Search keys…',
				'aria-label': 'Search keys',
				autocomplete: 'off',
				autocapitalize: 'none',
				spellcheck: 'false',
				value: this.searchText,
				oninput: ({ target }) => this.search(target.value, 150),
				onkeydown,
			}),
			canCreate() && button('New key', () => createKey(this.currentPrefix)),
			canDeleteAnyPrefix() && button('Delete prefix', () => choosePrefixToDelete(this.currentPrefix), 'destructive'),
			button('Changes', () => (this.showsChanges = true), 'narrow'),
		);
	}

	renderHint({ text, tree, feed, readable }) {
		if (feed.state === 'overloaded')
			return h(
				'p',
				{ class: 'error', role: 'alert' },
				'Too many changes: this list has stopped following them. Search for a prefix that ends with a slash to watch fewer keys. ',
				button('Reload', () => this.list()),
			);
		if (tree.rows.length || this.listing.error) return null;
		if (!readable.length) return empty('You have no permission to read any key.');
		const subject = covers(readable, '\0', '\0') ? 'No keys' : 'No keys that you can read';
		if (text) return empty(`${subject} match `, h('code', {}, text), '.');
		if (!canCreate()) return empty('There are no keys.');
		return h(
			'div',
			{ class: 'empty' },
			paragraph('There are no keys yet. Create one with New key, or in a terminal:'),
			renderCtlCommand('put', {}, 'greeting', 'hello'),
		);
	}

	renderChanges(listing) {
		const { feed, text } = listing ?? {};
		const summary = () =>
			feed.total
				? `${pluralize(feed.total, 'change')} in ${formatDuration((Date.now() - feed.startedAt) / 1000)}`
				: `Watching for changes after revision ${formatCount(feed.startsAfter)}…`;
		return [
			h(
				'header',
				{},
				h('button', { class: 'quiet back', 'aria-label': 'Back to keys', onclick: () => (this.showsChanges = false) }, '←'),
				h('h1', {}, 'Changes'),
				h(
					'p',
					{ class: 'muted' },
					text && [h('code', {}, text), ': '],
					feed?.state === 'connected' ? summary() : 'Not watching',
				),
			),
			feed?.view(),
		];
	}
}
