// The History page: browses the keys at any point in time within the continuous backup's recovery window.

import { ApiError, call, FAILED_PRECONDITION, PERMISSION_DENIED } from './api.js';
import { decodePath, encodePath, formatKey, parseKey, prefixRange } from './bytes.js';
import { h } from './dom.js';
import { formatBytes, formatCount, formatTime, now, pluralize } from './format.js';
import { decodeEntry, encodeFields } from './kv.js';
import { Resource, show } from './resource.js';
import { renderCtlCommand } from './shell.js';
import { cluster } from './status.js';
import { loadYaml, renderValue } from './values.js';
import { headline, keyText, muted, Pager, paragraph } from './widgets.js';

const KEYS_PER_PAGE = 200;
const POLL_INTERVAL_MS = 3000;
const PAUSE_PER_LOAD_TIME = 4; // following a busy cluster must not keep the member downloading its base backup
const READ_TIMEOUT_MS = 600000; // the member may have to download a base backup

// Formats Unix seconds as the value of a datetime-local input.
const toInputTime = (seconds) =>
	new Date(1000 * seconds - 60000 * new Date(1000 * seconds).getTimezoneOffset()).toISOString().slice(0, 19);

// Loads the keys at the point `at`, and adds pages to the `previous` result until it has `limit` keys.
async function loadKeysAt(prefix, at, limit, previous, signal) {
	let result = previous;
	while (!result || (result.more && result.entries.length < limit)) {
		const page = result ? { at: { revision: result.revision }, after_key: btoa(result.entries.at(-1).key) } : { at };
		const request = { ...encodeFields(prefixRange(prefix)), ...page };
		const { kvs = [], more, ...position } = await call('insight/keysat', request, { signal, timeoutMs: READ_TIMEOUT_MS });
		const [revision, time, earlier, later] = ['revision', 'time', 'earlier', 'later'].map((name) => Number(position[name] ?? 0));
		result = { revision, time, earlier, later, ...result, more, entries: [...(result?.entries ?? []), ...kvs.map(decodeEntry)] };
	}
	await loadYaml(result.entries.slice(0, limit));
	return result;
}

// Loads the keys at the latest point, unless they are those of `previous`. The archive may lag behind the cluster, and
// then its end is the latest point.
async function loadLatestKeys(prefix, limit, previous, signal) {
	const { revision, archive } = cluster();
	if (previous?.revision >= revision || Date.now() < previous?.reloadAt) return loadKeysAt(prefix, {}, limit, previous, signal);
	const startedAt = Date.now();
	const result = await loadKeysAt(prefix, {}, limit, undefined, signal).catch((error) => {
		if (error.code !== FAILED_PRECONDITION || !archive?.complete_until) throw error;
		return loadKeysAt(prefix, { time: Number(archive.complete_until) - 1 }, limit, undefined, signal);
	});
	return { ...result, reloadAt: Date.now() + PAUSE_PER_LOAD_TIME * (Date.now() - startedAt) };
}

// The member gives the ends of the archive in its own time zone, and the page shows all times in the browser's.
function explainFailure(error) {
	if (error.code === PERMISSION_DENIED)
		throw new ApiError('permission denied: enter a prefix of which you may read all keys', error.code);
	if (error instanceof ApiError) error.message = error.message.replace(/\(([\d-]+ [\d:]+)\)/, '($1 in the member’s time zone)');
	throw error;
}

export class HistoryPage {
	prefixText = '';
	expandedKeys = new Set();
	inputTimer = 0;

	constructor(signal) {
		this.signal = signal;
		signal.addEventListener('abort', () => clearTimeout(this.inputTimer));
	}

	// The URL has the prefix and the point, as in `config/?revision=7` or `config/?time=1700000000`. Without a point, the
	// page shows the latest one.
	navigate(path) {
		const [, prefix, kind, number] = path.match(/^(.*?)(?:\?(revision|time)=(\d+))?$/);
		this.prefix = decodePath(prefix);
		if (parseKey(this.prefixText) !== this.prefix) this.prefixText = formatKey(this.prefix);
		this.at = kind ? { [kind]: Number(number) } : {};
		this.isLatest = !kind;
		this.pager = new Pager(KEYS_PER_PAGE);
		this.keys?.stop();
		const { prefix: decoded, pager } = this;
		// A revision's time is shown in whole seconds, so a time includes the changes of its second.
		const at = kind === 'time' ? { time: this.at.time + 1 } : this.at;
		const load = (...rest) => (kind ? loadKeysAt(decoded, at, pager.limit, ...rest) : loadLatestKeys(decoded, pager.limit, ...rest));
		this.keys = new Resource(this.signal, POLL_INTERVAL_MS, (...rest) => load(...rest).catch(explainFailure));
	}

	goTo(at) {
		clearTimeout(this.inputTimer);
		const query = Object.entries(at).map(([kind, number]) => `?${kind}=${number}`);
		location.replace(`#/history/${encodePath(parseKey(this.prefixText))}${query}`);
	}

	// Waits for a pause in the user's typing or dragging.
	goSoonTo(at) {
		clearTimeout(this.inputTimer);
		this.inputTimer = setTimeout(() => this.goTo(at), 300);
	}

	view() {
		const result = this.keys.value;
		const time = this.at.time ?? (result?.time || this.shownTime || now());
		this.shownTime = time; // keeps the controls still while another revision loads
		const step = (text, revision) => h('button', { disabled: !revision, onclick: () => this.goTo({ revision }) }, text);
		return [
			headline('Keys at a point in time'),
			h(
				'div',
				{ class: 'history-controls' },
				h('input', {
					id: 'prefix',
					type: 'search',
					placeholder: 'Key prefix…',
					'aria-label': 'Prefix',
					spellcheck: 'false',
					autocapitalize: 'none',
					value: this.prefixText,
					oninput: ({ target }) => {
						this.prefixText = target.value;
						this.goSoonTo(this.at);
					},
					onkeydown: ({ key }) => key === 'Enter' && this.goTo(this.at),
				}),
				h('input', {
					id: 'time',
					type: 'datetime-local',
					step: 1,
					'aria-label': 'Date and time',
					value: toInputTime(time),
					onchange: ({ target }) => new Date(target.value) > 0 && this.goTo({ time: Math.floor(new Date(target.value) / 1000) }),
				}),
				step('Previous change', result?.earlier),
				step('Next change', result?.later),
			),
			this.renderSlider(time),
			show(this.keys, () => this.renderResult(result, time)),
		];
	}

	// The recovery window starts within the second `since`, so the next one is its first whole second.
	renderSlider(time) {
		const oninput = ({ target }) => {
			const selected = Number(target.value);
			this.goSoonTo(selected < now() - 2 ? { time: selected } : {});
		};
		return h('input', {
			id: 'timeline',
			class: 'timeline',
			type: 'range',
			min: Number(cluster().archive?.since ?? Math.floor(now())) + 1,
			max: Math.ceil(now()),
			value: String(this.isLatest ? Number.MAX_SAFE_INTEGER : Math.round(time)), // the browser clamps it to `max`
			'aria-label': 'Point in time',
			'aria-valuetext': formatTime(time),
			oninput,
		});
	}

	renderResult({ entries, more, revision }, time) {
		const count = `${more ? 'more than ' : ''}${pluralize(entries.length, 'key')}`;
		const showMore = () => this.keys.refresh();
		return [
			h('p', { role: 'status' }, h('strong', {}, formatTime(time)), ' ', muted(`revision ${formatCount(revision)}, ${count}`)),
			entries.length > 0 && !this.isLatest && renderRestoreCommand(this.prefix, revision),
			h(
				'ul',
				{ class: 'history-keys' },
				this.pager.slice(entries).map((entry) => this.renderEntry(entry)),
			),
			this.pager.renderMore(entries.length, showMore, { isOpenEnded: more }),
		];
	}

	renderEntry(entry) {
		const { expandedKeys } = this;
		const onclick = (event) => {
			event.preventDefault(); // the state opens the element, not the browser
			if (!expandedKeys.delete(entry.key)) expandedKeys.add(entry.key);
		};
		const summary = h('summary', { onclick }, keyText(entry.key), ' ', muted(formatBytes(entry.value.length)));
		const open = expandedKeys.has(entry.key);
		return h('li', { key: entry.key }, h('details', { open }, summary, open && renderValue(entry)));
	}
}

const renderRestoreCommand = (prefix, revision) =>
	h(
		'div',
		{ class: 'restore' },
		prefix.includes('\0')
			? paragraph(muted('No shell can pass the NUL byte in this prefix. To get a restore command, end the prefix before it.'))
			: [
					paragraph(muted('To restore those of these keys that have been deleted since, and leave all others as they are:')),
					renderCtlCommand('restore', { at: revision, deleted: true }, prefix),
					paragraph(muted('It skips keys whose leases have ended. Add --drop-leases to restore them as permanent keys.')),
				],
	);
