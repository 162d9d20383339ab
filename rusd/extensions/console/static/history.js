// The History page: browses the keys at any point in time within the continuous backup's recovery window.

import { call, decodeEntries } from './api.js';
import { h, render } from './dom.js';
import {
	formatCount,
	decodePath,
	formatKey,
	formatTime,
	pluralize,
	now,
	prefixEnd,
	formatBytes,
	encodePath,
	toBytes,
} from './format.js';
import { cluster } from './status.js';
import { formatValue, loadYaml } from './values.js';

const MAX_LISTED_KEYS = 200;

// Formats Unix seconds as the value of a datetime-local input.
const toInputTime = (seconds) =>
	new Date(1000 * seconds - 60000 * new Date(1000 * seconds).getTimezoneOffset()).toISOString().slice(0, 19);

export function mount(page, signal, path) {
	let prefix = '',
		target = {}, // {time} or {revision}; empty for the latest point
		result = null,
		errorMessage = '',
		pendingRequest = null;
	const expandedKeys = new Set();

	// Loads the keys at the selected point. The slider moves faster than responses arrive, so only the last request
	// counts.
	async function load() {
		pendingRequest?.abort();
		const request = (pendingRequest = new AbortController());
		draw();
		try {
			const response = await call(
				'insight/keysat',
				{ key: btoa(prefix || '\0'), range_end: btoa(prefixEnd(prefix)), at: target },
				request.signal,
			);
			const keys = decodeEntries(response.kvs);
			await loadYaml(keys.slice(0, MAX_LISTED_KEYS));
			if (pendingRequest !== request || signal.aborted) return;
			result = { keys, more: response.more, ...parsePosition(response) };
			errorMessage = '';
		} catch (error) {
			if (pendingRequest !== request || signal.aborted) return;
			result = null;
			errorMessage = error.message;
		}
		pendingRequest = null;
		draw();
	}
	const goTo = (newTarget) => {
		target = newTarget;
		load();
	};

	function draw() {
		const windowStart = Number(cluster.archive?.since ?? 0) || now() - 86400,
			time = target.time ?? ((target.revision && result?.time) || now());
		render(
			page,
			h('h1', { class: 'headline' }, 'Keys at a point in time'),
			h(
				'form',
				{ class: 'history-controls', onsubmit: (event) => event.preventDefault() },
				h('input', {
					id: 'prefix',
					type: 'search',
					placeholder: 'Key prefix…',
					'aria-label': 'Prefix',
					spellcheck: 'false',
					autocapitalize: 'none',
					value: formatKey(prefix),
					onchange: (event) => {
						location.hash = `#/history/${encodePath(toBytes(event.target.value))}`;
					},
				}),
				h('input', {
					id: 'time',
					type: 'datetime-local',
					step: 1,
					'aria-label': 'Date and time',
					value: toInputTime(time),
					onchange: ({ target: { value } }) => value && goTo({ time: Math.floor(new Date(value) / 1000) }),
				}),
				h(
					'button',
					{ disabled: !result?.earlier, onclick: () => goTo({ revision: result.earlier }) },
					'Previous change',
				),
				h('button', { disabled: !result?.later, onclick: () => goTo({ revision: result.later }) }, 'Next change'),
			),
			h('input', {
				id: 'timeline',
				class: 'timeline',
				type: 'range',
				min: Math.floor(windowStart),
				max: Math.ceil(now()),
				value: Math.round(time),
				'aria-label': 'Point in time',
				'aria-valuetext': formatTime(time),
				oninput: (event) => {
					clearTimeout(page.timer);
					const selectedTime = Number(event.target.value);
					page.timer = setTimeout(() => goTo(selectedTime < now() - 2 ? { time: selectedTime } : {}), 150);
				},
			}),
			h(
				'p',
				{ role: 'status' },
				h('strong', {}, formatTime(time)),
				' ',
				h(
					'span',
					{ class: 'muted' },
					pendingRequest
						? 'Loading from the backup…'
						: result &&
								`revision ${formatCount(result.revision)}, ${pluralize(result.keys.length, 'key')}${result.more ? ' and more' : ''}`,
				),
			),
			errorMessage && h('p', { class: 'error', role: 'alert' }, errorMessage),
			result?.keys.length > 0 &&
				(target.time || target.revision) &&
				h(
					'p',
					{ class: 'muted' },
					'To restore these keys: ',
					h('code', {}, `rusd ctl --endpoints=${location.origin} restore --at ${result.revision} ${formatKey(prefix)}`),
				),
			h(
				'ul',
				{ class: 'history-keys' },
				(result?.keys ?? [])
					.slice(0, MAX_LISTED_KEYS)
					.map((entry) =>
						h(
							'li',
							{},
							h(
								'details',
								{ open: expandedKeys.has(entry.key) },
								h(
									'summary',
									{ onclick: () => expandedKeys.delete(entry.key) || expandedKeys.add(entry.key) },
									h('code', {}, formatKey(entry.key)),
									' ',
									h('span', { class: 'muted' }, formatBytes(entry.value.length)),
								),
								h('pre', { class: 'value', tabindex: 0 }, formatValue(entry).slice(0, 100000)),
							),
						),
					),
				result?.keys.length > MAX_LISTED_KEYS &&
					h('li', { class: 'muted' }, `and ${formatCount(result.keys.length - MAX_LISTED_KEYS)} more`),
			),
		);
	}
	signal.addEventListener('abort', () => pendingRequest?.abort());
	// A link may name the point to show, as in `config/?revision=7`. Within a prefix, "?" is percent-encoded.
	function navigate(newPath) {
		const [, encodedPrefix, revision] = newPath.match(/^(.*?)(?:\?revision=(\d+))?$/);
		prefix = decodePath(encodedPrefix);
		goTo(revision ? { revision: Number(revision) } : target);
	}
	navigate(path);
	return { navigate };
}

const parsePosition = (response) =>
	Object.fromEntries(['revision', 'time', 'earlier', 'later'].map((name) => [name, Number(response[name] ?? 0)]));
