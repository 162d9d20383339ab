// The watch that keeps the key tree up to date, and the list of its latest events.

import { ApiError, stream, UNREACHABLE } from '../api.js';
import { decodeText } from '../bytes.js';
import { h, redraw } from '../dom.js';
import { formatBytes, formatCount } from '../format.js';
import { decodeEvent } from '../kv.js';
import { keyLink, muted, Pager } from '../widgets.js';

const EVENTS_PER_PAGE = 200;
const MAX_LISTED_EVENTS = 5000;
const RATE_WINDOW_MS = 5000;
const MAX_BYTES_PER_WINDOW = 20e6;

export class Feed {
	state = 'disconnected'; // or 'connected', or 'canceled' or 'overloaded', which last until `attach`
	events = []; // the newest first; an entry with a `note` says where the list is incomplete
	total = 0;
	startedAt = Date.now();
	#window = { startedAt: 0, bytes: 0 };
	#connection = null;
	#pager = new Pager(EVENTS_PER_PAGE);

	// Watches key `ranges` from `revision` on, and lists the events whose keys `isListed` accepts.
	constructor({ ranges, revision, isListed }) {
		Object.assign(this, { ranges, isListed, startsAfter: revision - 1 });
		this.nextRevisions = ranges.map(() => revision);
	}

	// Passes the events from `revision` on to a newly loaded tree. The list continues where it was, unless a restore has
	// taken the member's revision back.
	attach(tree, revision) {
		this.disconnect();
		this.state = 'disconnected';
		this.onEvent = (event) => event.revision >= revision && tree.applyEvent(event);
		this.nextRevisions = this.nextRevisions.map((next) => Math.min(next, revision));
	}

	addNote(note) {
		this.events.unshift({ note });
	}

	// Continues at the oldest revision that a compaction has left.
	skipTo(revision) {
		const range = `${formatCount(Math.min(...this.nextRevisions))} to ${formatCount(revision - 1)}`;
		this.addNote(`Any changes in revisions ${range} are missing, because the history was compacted.`);
		this.nextRevisions = this.nextRevisions.map((next) => Math.max(next, revision));
	}

	// Resumes the watch unless it is running, and waits for its first response. Throws ApiError.
	async connect() {
		if (this.state !== 'disconnected' || document.hidden || !this.ranges.length) return;
		this.disconnect();
		const { signal } = (this.#connection = new AbortController());
		// A hidden tab gives up its watch, because all tabs share the browser's six connections to a member.
		document.addEventListener('visibilitychange', () => this.disconnect(), { signal });
		await new Promise((resolve, reject) => this.follow(signal, resolve).catch(reject));
	}

	disconnect() {
		this.#connection?.abort();
		if (this.state === 'connected') this.state = 'disconnected';
	}

	async follow(signal, onConnected) {
		const requests = this.ranges.map(([key, end], index) => ({
			create_request: { key: btoa(key), range_end: btoa(end), start_revision: this.nextRevisions[index], watch_id: index + 1 },
		}));
		try {
			for await (const response of stream('watch', requests, signal)) {
				if (signal.aborted) break;
				this.receive(response);
				onConnected();
				redraw();
			}
			throw new ApiError('the member closed the watch', UNREACHABLE);
		} finally {
			if (!signal.aborted) this.disconnect();
		}
	}

	receive({ canceled, compact_revision: compacted, watch_id: watchId, events: encoded = [] }) {
		if (compacted > 0) this.skipTo(Number(compacted));
		const events = encoded.map(decodeEvent);
		this.state = canceled ? 'canceled' : this.exceedsRate(events) ? 'overloaded' : 'connected';
		if (this.state !== 'connected') return this.disconnect();
		if (events.length) this.nextRevisions[watchId - 1] = events.at(-1).revision + 1;
		events.forEach(this.onEvent);
		const listed = events.filter(({ key }) => this.isListed(key));
		this.total += listed.length;
		for (const event of listed.slice(-MAX_LISTED_EVENTS - 1)) {
			const [latest] = this.events;
			const isRepeat = latest?.key === event.key && !event.deleted && !latest.deleted;
			const { id = Symbol(), repeats = 0 } = isRepeat ? this.events.shift() : {};
			this.events.unshift({ ...event, value: previewOf(event.value), id, repeats: repeats + 1 });
		}
		if (this.events.splice(MAX_LISTED_EVENTS).length) this.events.push({ note: 'Earlier changes are no longer listed.' });
	}

	exceedsRate(events) {
		if (Date.now() - this.#window.startedAt > RATE_WINDOW_MS) this.#window = { startedAt: Date.now(), bytes: 0 };
		for (const { key, value } of events) this.#window.bytes += key.length + value.length;
		return this.#window.bytes > MAX_BYTES_PER_WINDOW;
	}

	view() {
		const renderEntry = (event) => (event.view ??= event.note ? h('li', { class: 'note' }, event.note) : renderEvent(event));
		return [h('ol', { class: 'feed' }, this.#pager.slice(this.events).map(renderEntry)), this.#pager.renderMore(this.events.length)];
	}
}

const PREVIEW = /^[^]{0,80}[\x80-\xbf]{0,3}/; // 80 bytes, and the rest of their last character
const previewOf = (value) => decodeText(value.match(PREVIEW)[0]) ?? formatBytes(value.length);

const renderEvent = ({ id, key, value, deleted, version, revision, repeats }) =>
	h(
		'li',
		{ key: id, class: deleted && 'deleted' },
		h('span', { class: 'revision' }, formatCount(revision)),
		h('span', { class: 'event-type' }, deleted ? 'deleted' : version === 1 ? 'new' : repeats > 1 ? `put ×${repeats}` : 'put'),
		keyLink(key),
		muted(!deleted && value),
	);
