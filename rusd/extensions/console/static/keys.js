// The Keys page: the key tree, and beside it either one key's details or a live feed of watch events.

import {
	call,
	CANCELED,
	deleteOp,
	decodeEntries,
	ApiError,
	compareAndSwap,
	isTransient,
	putOp,
	range,
	readOptions,
	stream,
	UNREACHABLE,
} from './api.js';
import { showDialog, showToast } from './dialogs.js';
import { h, throttle, render } from './dom.js';
import {
	formatAge,
	formatCount,
	decodePath,
	formatId,
	formatKey,
	pluralize,
	prefixEnd,
	formatBytes,
	formatDuration,
	decodeText,
	encodePath,
	toBytes,
} from './format.js';
import { pollStatus, subscribe, hasNoLeader } from './status.js';
import { loadPermissions, canEdit, canCreate } from './permissions.js';
import { role } from './standby.js';
import { Tree } from './tree.js';
import { formatValue, formatsOf, jsonErrorOf, renderText, loadYaml } from './values.js';

const MAX_FEED_EVENTS = 200;
const MAX_FEED_BYTES_PER_S = 4e6; // the feed stops above this rate

let diff = null; // the module diff.js, once it is needed
const loadDiff = async () => (diff ??= await import('./diff.js'));

export function mount(page, signal, currentPath) {
	const detailPane = h('section', { class: 'detail', 'aria-label': 'Key' });
	const errorLine = h('p', { class: 'error', role: 'alert' });
	let readableRanges = [],
		detail = null,
		feed = null,
		isEmpty = false,
		shouldRetry = false,
		prefix = '';

	const hint = h('div', { role: 'status' });
	const newKeyButton = h('button', { hidden: !canCreate(), onclick: () => createKey(prefix) }, 'New key');
	const tree = new Tree({
		onSelect: (key) => {
			location.hash = `#/keys/${encodePath(key)}`;
		},
		onError: showError,
		readableRanges: () => readableRanges,
		onEmptyChange: (empty) => {
			isEmpty = empty;
			drawHint();
		},
	});
	const search = h('input', {
		id: 'search',
		type: 'search',
		placeholder: matchMedia('(max-width: 760px)').matches ? 'Search…' : 'Search keys…  ( / )',
		'aria-label': 'Search keys',
		autocomplete: 'off',
		autocapitalize: 'none',
		spellcheck: 'false',
		oninput: () => {
			clearTimeout(search.timer);
			search.timer = setTimeout(applySearch, 150);
		},
		onkeydown: (event) => {
			if (event.key === 'Escape') {
				search.value = '';
				applySearch();
			} else if (event.key === 'ArrowDown' || event.key === 'Enter') tree.element.focus();
			else return;
			event.preventDefault();
		},
	});
	page.append(
		h(
			'section',
			{ class: 'index' },
			h(
				'div',
				{ class: 'tools' },
				search,
				newKeyButton,
				h('button', { class: 'narrow', onclick: () => page.classList.add('opened') }, 'Changes'),
			),
			errorLine,
			hint,
			tree.element,
		),
		detailPane,
	);

	function showError(error) {
		errorLine.textContent = error.message;
		shouldRetry = isTransient(error);
		drawHint();
	}

	// Explains a tree without rows. Only a successful read may report that there are no keys.
	function drawHint() {
		errorLine.hidden = hasNoLeader(); // the banner has the cause of the timeout
		if (tree.visibleRows.length) render(hint);
		else if (hasNoLeader())
			render(
				hint,
				h('p', { class: 'empty' }, 'Keys cannot be listed until the cluster has a leader. They have not been deleted.'),
			);
		else if (isEmpty) render(hint, renderEmpty(search.value));
		else render(hint, !errorLine.textContent && h('p', { class: 'empty' }, 'Loading…'));
	}

	async function applySearch() {
		const text = search.value.trim(),
			key = toBytes(text);
		errorLine.textContent = '';
		// The feed is limited to the search text if that is the prefix of any key.
		const request = { key: key || '\0', range_end: prefixEnd(key), limit: 1, keys_only: true };
		const { kvs } = await range(request).catch(() => ({ kvs: [] }));
		const revision = await fetchNextRevision();
		if (text !== search.value.trim()) return;
		prefix = kvs.length ? key : '';
		restartFeed(revision);
		await tree.setRoot(text);
	}

	// The watch must start from before the listing. An empty Txn needs no permission.
	const fetchNextRevision = () => call('kv/txn').then(({ header }) => Number(header.revision) + 1, showError);

	function restartFeed(revision = 0) {
		feed?.controller.abort();
		feed = startFeed(
			revision,
			prefix,
			readableRanges,
			signal,
			(event) => tree.applyEvent(event),
			() => tree.setRoot(search.value.trim()),
			() => page.classList.remove('opened'),
			(content) => {
				if (!detail) render(detailPane, content);
			},
		);
	}

	function navigate(newPath) {
		currentPath = newPath;
		if (!feed) return; // the user's permissions are not loaded yet
		const key = decodePath(newPath);
		detail?.controller.abort();
		detail = null;
		page.classList.toggle('opened', key !== '');
		tree.selectedKey = key;
		if (key && !tree.visibleRows.some((row) => row.leaf && row.name === key)) tree.reveal(key);
		else tree.draw();
		detailPane.replaceChildren();
		if (key) detail = showKey(detailPane, key, signal);
		else feed.draw();
	}

	async function load() {
		shouldRetry = false;
		errorLine.textContent = '';
		drawHint();
		try {
			readableRanges = (await loadPermissions()).reads;
		} catch (error) {
			if (isTransient(error)) return showError(error);
		}
		const revision = await fetchNextRevision();
		if (signal.aborted) return;
		newKeyButton.hidden = !canCreate();
		restartFeed(revision);
		navigate(currentPath);
		await tree.setRoot(search.value.trim());
		if (currentPath) await tree.reveal(decodePath(currentPath));
	}

	load();
	subscribe(() => {
		newKeyButton.hidden = !canCreate(); // a switchover changes this
		if (shouldRetry && !hasNoLeader() && !role.isCopying) load();
		else drawHint();
	}, signal);
	return {
		navigate,
		onKeyDown: (event) => {
			if (event.key !== 'e' || !detail) return;
			event.preventDefault(); // otherwise the "e" is typed into the editor
			detail.edit();
		},
	};
}

// Clients connect to this endpoint by default.
const isDefaultEndpoint = ['127.0.0.1:2379', 'localhost:2379'].includes(location.host) && location.protocol === 'http:';
const endpointsFlag = isDefaultEndpoint ? '' : `--endpoints=${location.origin} `;

// The placeholder for an empty keyspace, or for a search without results.
const renderEmpty = (text) =>
	text.trim()
		? h('p', { class: 'empty' }, 'No keys match ', h('code', {}, text.trim()), '.')
		: h(
				'div',
				{ class: 'empty' },
				role.isReadOnly
					? h('p', {}, 'There are no keys.')
					: [
							h('p', {}, 'There are no keys yet. Create one with New key, or in a terminal:'),
							h('pre', {}, `rusd ctl ${endpointsFlag}put greeting hello`),
						],
			);

const createKey = (prefix) =>
	showDialog({
		title: 'New key',
		submitLabel: 'Put',
		fields: [
			{ name: 'key', label: 'Key', value: decodeText(prefix) ?? '', required: true },
			{ name: 'value', label: 'Value', type: 'textarea' },
		],
		onSubmit: async ({ key, value }) => {
			const bytes = toBytes(key);
			if (await compareAndSwap(bytes, 0, putOp({ key: bytes, value: toBytes(value) })))
				throw new Error('This key already exists.');
			location.hash = `#/keys/${encodePath(bytes)}`;
		},
	});

// --- Watch feed ----------------------------------------------------------------------------------

// Watches key ranges from a revision (0: now) and yields arrays of events. An empty array means that the watch was
// created. The watch pauses while the tab is hidden, because all tabs share the browser's six connections to a member.
async function* watchEvents(ranges, revision, signal) {
	while (!signal.aborted) {
		if (document.hidden) {
			await new Promise((resolve) => {
				document.addEventListener('visibilitychange', resolve, { once: true, signal });
				signal.addEventListener('abort', resolve);
			});
			continue;
		}
		const pause = new AbortController(),
			pauseIfHidden = () => document.hidden && pause.abort();
		document.addEventListener('visibilitychange', pauseIfHidden);
		try {
			const requests = ranges.map(([key, end]) => ({
				create_request: { key: btoa(key), range_end: btoa(end), start_revision: String(revision) },
			}));
			for await (const response of stream('watch', requests, AbortSignal.any([signal, pause.signal]))) {
				if (response.canceled) throw new ApiError(response.cancel_reason || 'the watch was canceled', CANCELED);
				const events = (response.events ?? []).map(({ type, kv }) => ({
					...decodeEntries([kv])[0],
					deleted: type === 'DELETE',
				}));
				revision = events.length ? events.at(-1).revision + 1 : revision || Number(response.header.revision) + 1;
				yield events;
			}
			await sleep(1000);
		} catch (error) {
			if (!pause.signal.aborted) throw error;
		} finally {
			document.removeEventListener('visibilitychange', pauseIfHidden);
		}
	}
}
const sleep = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

// Watches a prefix, renders the events with `renderFeed`, and passes each to `onEvent`. `onClose` is the back button on
// phones.
function startFeed(nextRevision, prefix, readableRanges, signal, onEvent, onEventsMissed, onClose, renderFeed) {
	const controller = new AbortController(),
		events = [];
	let total = 0,
		totalBytes = 0,
		startedAt = Date.now(),
		drawTimer = 0,
		state = 'Loading…',
		errorMessage = '';
	signal.addEventListener('abort', () => controller.abort());
	const draw = () => {
		drawTimer = 0;
		if (controller.signal.aborted) return;
		renderFeed([
			h(
				'header',
				{},
				h('button', { class: 'quiet back', 'aria-label': 'Back to keys', onclick: onClose }, '←'),
				h('h1', {}, 'Changes'),
				h(
					'p',
					{ class: 'muted' },
					prefix ? ['Prefix ', h('code', {}, formatKey(prefix)), ': '] : '',
					total ? `${pluralize(total, 'change')} in ${formatDuration((Date.now() - startedAt) / 1000)}` : state,
				),
			),
			errorMessage && h('p', { class: 'error', role: 'alert' }, errorMessage),
			h(
				'ol',
				{ class: 'feed' },
				events.map((event) =>
					h(
						'li',
						{ class: event.deleted ? 'deleted' : '' },
						h('span', { class: 'revision' }, formatCount(event.revision)),
						h(
							'span',
							{ class: 'event-type' },
							event.deleted
								? 'deleted'
								: event.version === 1
									? 'new'
									: event.repeats > 1
										? `put ×${event.repeats}`
										: 'put',
						),
						h('a', { href: `#/keys/${encodePath(event.key)}` }, formatKey(event.key)),
						h(
							'span',
							{ class: 'muted' },
							event.deleted ? '' : (decodeText(event.value.slice(0, 80)) ?? formatBytes(event.value.length)),
						),
					),
				),
			),
		]);
	};
	const addEvents = (batch) => {
		total += batch.length;
		totalBytes += batch.reduce((sum, event) => sum + event.key.length + event.value.length, 0);
		if (totalBytes / Math.max(1, (Date.now() - startedAt) / 1000) > MAX_FEED_BYTES_PER_S)
			throw new Error('Too many changes to display. Search for a prefix to watch fewer keys.');
		for (const event of batch.slice(-MAX_FEED_EVENTS)) {
			const isRepeat = events[0]?.key === event.key && !event.deleted && !events[0].deleted;
			event.repeats = isRepeat ? events.shift().repeats + 1 : 1;
			events.unshift(event);
		}
		events.length = Math.min(events.length, MAX_FEED_EVENTS);
		batch.forEach(onEvent);
		drawTimer ||= setTimeout(draw, 100);
	};
	(async () => {
		const ranges = prefix || !readableRanges.length ? [[prefix || '\0', prefixEnd(prefix)]] : readableRanges;
		while (!controller.signal.aborted) {
			try {
				for await (const batch of watchEvents(ranges, nextRevision, controller.signal)) {
					if (batch.length) {
						nextRevision = batch.at(-1).revision + 1;
						addEvents(batch);
					} else {
						if (errorMessage && !nextRevision) onEventsMissed();
						state = 'Watching for changes…';
						errorMessage = '';
						draw();
					}
				}
			} catch (error) {
				if (controller.signal.aborted) return;
				errorMessage = error.message;
				draw();
				if (error.code !== UNREACHABLE) {
					if (!error.code || !nextRevision) return;
					nextRevision = 0; // the missed revisions were compacted
				}
				await sleep(2000);
			}
		}
	})();
	return { controller, draw };
}

// --- Key details ---------------------------------------------------------------------------------

function showKey(detailPane, key, signal) {
	const controller = new AbortController(),
		metadataPane = h('div'),
		content = h('div');
	signal.addEventListener('abort', () => controller.abort());
	detailPane.replaceChildren(metadataPane, content);
	let current,
		selectedFormat = null,
		tab = 'value',
		keyHistory = null,
		isHistoryStale = false,
		lease = null,
		lastChange = {},
		isHighlighted = false,
		errorMessage = '';

	async function load() {
		try {
			const result = await range({ key });
			errorMessage = '';
			setEntry(result.kvs[0]);
			watchKey(result.revision + 1);
		} catch (error) {
			errorMessage = error.message;
			draw();
			await sleep(2000);
			if (isTransient(error) && !controller.signal.aborted) load();
		}
	}

	function setEntry(entry) {
		current = entry ?? null;
		isHistoryStale = keyHistory !== null;
		refresh();
	}
	const refresh = throttle(() => {
		if (current)
			loadYaml([current]).then(
				(converted) => converted && draw(),
				() => {},
			);
		loadLease();
		loadLastChange();
		draw();
	});

	// Loads when the key was last modified, and by which user.
	async function loadLastChange() {
		const request = { key: btoa(key), limit: 1, keys_only: true, ...readOptions };
		const { revisions } = await call('insight/history', request).catch(() => ({}));
		const [last] = revisions ?? [];
		lastChange = last ? { ...last, revision: Number(last.event.kv.mod_revision) } : {};
		drawMetadata();
	}

	async function watchKey(revision) {
		try {
			for await (const events of watchEvents([[key, '']], revision, controller.signal)) {
				const last = events.at(-1);
				if (!last) continue;
				isHighlighted = true;
				setTimeout(() => {
					isHighlighted = false;
					drawMetadata();
				}, 900);
				setEntry(last.deleted ? null : last);
			}
		} catch {
			/* keep the last value; the navigation bar reports an unreachable member */
		}
		await sleep(2000);
		if (!controller.signal.aborted) load();
	}

	async function loadLease() {
		lease = null;
		if (!current || current.lease === '0' || role.lacksLeases) return;
		const { TTL, grantedTTL } = await call('lease/timetolive', { ID: current.lease }).catch(() => ({}));
		lease = { expiresAt: Date.now() + 1000 * Number(TTL ?? 0), granted: Number(grantedTTL ?? 0) };
		drawMetadata();
	}
	const ticker = setInterval(() => {
		if (document.hidden) return;
		if (lease && lease.expiresAt - Date.now() < 1000) loadLease();
		else drawMetadata();
	}, 1000);
	controller.signal.addEventListener('abort', () => clearInterval(ticker));

	async function loadHistory() {
		try {
			const { revisions = [], more } = await call('insight/history', { key: btoa(key), limit: 50, ...readOptions });
			await loadDiff();
			keyHistory = {
				more,
				list: revisions.map(({ event, time, user }) => ({
					...decodeEntries([event.kv])[0],
					deleted: event.type === 'DELETE',
					time: Number(time ?? 0),
					user,
				})),
			};
			isHistoryStale = false;
			await loadYaml(keyHistory.list).catch(() => {});
		} catch (error) {
			keyHistory = { list: [], errorMessage: error.message };
		}
		draw();
	}

	const edit = () =>
		canEdit(key) &&
		(current === null || (current && isText(current))) &&
		editValue(key, current, (saved) => {
			if (saved) showToast('Saved.');
		});
	const remove = () =>
		showDialog({
			title: 'Delete this key?',
			danger: true,
			submitLabel: 'Delete',
			text: [
				h('p', {}, h('code', {}, formatKey(key))),
				'Watchers receive a delete event. Earlier revisions remain readable until they are compacted.',
			],
			onSubmit: async () => {
				const conflict = await compareAndSwap(key, current.revision, deleteOp({ key }));
				if (conflict?.current)
					throw new Error(
						`The key was modified at revision ${formatCount(conflict.current.revision)}. Review the new value before you delete it.`,
					);
			},
		}).then((deleted) => deleted && showToast('Deleted.'));

	function drawMetadata() {
		if (controller.signal.aborted) return; // the user has opened another key
		render(
			metadataPane,
			h(
				'header',
				{},
				h('a', { class: 'back', href: '#/keys', 'aria-label': 'Back to keys' }, '←'),
				renderKeyPath(key),
				current &&
					h(
						'div',
						{ class: 'actions' },
						canEdit(key) && isText(current) && h('button', { onclick: edit, title: 'Edit (e)' }, 'Edit'),
						h('button', { class: 'quiet', onclick: () => copyToClipboard(current.value) }, 'Copy'),
						canEdit(key) && h('button', { class: 'quiet destructive', onclick: remove }, 'Delete'),
					),
			),
			errorMessage && h('p', { class: 'error', role: 'alert' }, errorMessage),
			current === undefined && !errorMessage && h('p', { class: 'loading' }, 'Loading…'),
			current === null &&
				h(
					'p',
					{ class: 'empty' },
					'This key does not exist. ',
					canEdit(key) && h('button', { onclick: edit }, 'Create it'),
				),
			current &&
				h(
					'dl',
					{ class: `metadata ${isHighlighted ? 'changed' : ''}` },
					[
						// The metadata may belong to a revision that is not displayed yet.
						lastChange.revision === current.revision &&
							lastChange.time > 0 && [
								'modified',
								`${formatAge(lastChange.time)}${lastChange.user ? ` by ${lastChange.user}` : ''}`,
							],
						lastChange.revision === current.revision &&
							lastChange.create_time > 0 && ['created', formatAge(lastChange.create_time)],
						['mod revision', formatCount(current.revision)],
						['version', formatCount(current.version)],
						['size', formatBytes(current.value.length)],
						current.lease !== '0' && [
							'lease',
							[
								h('a', { href: `#/leases/${formatId(current.lease)}` }, formatId(current.lease)),
								lease && ` expires in ${formatDuration((lease.expiresAt - Date.now()) / 1000)}`,
							],
						],
					]
						.filter(Boolean)
						.map(([name, text]) => h('div', {}, h('dt', {}, name), h('dd', {}, text))),
				),
		);
	}

	function draw() {
		drawMetadata();
		if (controller.signal.aborted) return;
		const tabs = [
			['value', 'Value'],
			['history', 'History'],
		];
		render(
			content,
			current !== undefined &&
				h(
					'div',
					{ class: 'tabs' },
					h(
						'div',
						{ role: 'tablist', 'aria-label': 'Key details' },
						tabs.map(([name, title]) =>
							h(
								'button',
								{
									role: 'tab',
									'aria-selected': String(tab === name),
									onclick: () => {
										tab = name;
										if (tab === 'history') loadHistory();
										draw();
									},
								},
								title,
							),
						),
					),
					tab === 'value' && current && renderFormats(),
				),
			tab === 'value' && current && renderValue(),
			tab === 'history' && isHistoryStale && h('p', {}, h('button', { onclick: loadHistory }, 'Load newer revisions')),
			tab === 'history' &&
				(keyHistory ? renderHistory(keyHistory, key, current) : h('p', { class: 'loading' }, 'Loading…')),
		);
	}

	function renderFormats() {
		const formats = formatsOf(current);
		return h(
			'span',
			{ class: 'formats' },
			formats.map(([name], index) =>
				h(
					'button',
					{
						class: 'quiet',
						'aria-pressed': String(selectedFormat ? selectedFormat === name : index === 0),
						onclick: () => {
							selectedFormat = name;
							draw();
						},
					},
					name,
				),
			),
		);
	}

	function renderValue() {
		const formats = formatsOf(current),
			[name, format] = formats.find(([each]) => each === selectedFormat) ?? formats[0];
		return current.value === ''
			? h('p', { class: 'empty' }, 'The value is empty.')
			: h('pre', { class: 'value', tabindex: 0, 'aria-label': 'Value' }, renderText(name, format()));
	}

	draw();
	load();
	return { controller, edit };
}

const renderKeyPath = (key) => {
	const parts = formatKey(key).split(/(?<=.\/)/);
	return h(
		'h1',
		{ class: 'path' },
		parts.map((part, index) => h('span', { class: index === parts.length - 1 ? 'last' : '' }, part, h('wbr'))),
	);
};

async function copyToClipboard(value) {
	try {
		await navigator.clipboard.writeText(decodeText(value) ?? btoa(value));
		showToast('Copied.');
	} catch {
		showToast('Cannot copy: the browser allows clipboard access only over HTTPS or on localhost.', 'bad');
	}
}

const isText = (entry) => formatsOf(entry).some(([name]) => name === 'Text');

// Shows the value editor. The put is a compare-and-swap against the revision of `original`.
async function editValue(key, original, onDone) {
	if (!(await loadDiff().catch(() => showToast('This member is unreachable. Reload the page when it is back.')))) return;
	const text = decodeText(original?.value ?? ''),
		field = diff.prepareEdit(text);
	let revision = original?.revision ?? 0,
		confirmedInvalid = null;
	const hasLease = original && original.lease !== '0';
	showDialog({
		title: original ? 'Edit value' : 'Create key',
		submitLabel: 'Put',
		text: [h('p', {}, h('code', {}, formatKey(key))), hasLease && 'The key stays attached to its lease.'].filter(
			Boolean,
		),
		fields: [{ name: 'value', label: 'Value', type: 'textarea', value: field.text }],
		onSubmit: async ({ value }) => {
			const jsonError = value !== confirmedInvalid && jsonErrorOf(text) === null && jsonErrorOf(value);
			if (jsonError) {
				confirmedInvalid = value;
				throw new Error(`The value is no longer valid JSON: ${jsonError}. Click Put again to save it anyway.`);
			}
			const bytes = toBytes(field.restore(value));
			const conflict = await compareAndSwap(
				key,
				revision,
				putOp({ key, value: bytes, ...(hasLease ? { ignore_lease: true } : {}) }),
			);
			if (!conflict) return;
			revision = conflict.current?.revision ?? 0;
			throw new Error(
				conflict.current
					? `Another client changed the value to: ${(decodeText(conflict.current.value) ?? '(binary data)').slice(0, 200)}. Click Put again to overwrite it.`
					: 'Another client deleted the key. Click Put again to recreate it.',
			);
		},
	}).then((saved) => {
		if (saved) pollStatus();
		onDone(saved);
	});
}

function renderHistory({ list, more, errorMessage }, key, current) {
	if (errorMessage) return h('p', { class: 'empty' }, errorMessage);
	if (!list.length)
		return h('p', { class: 'empty' }, 'No revisions found: the key never existed, or its history was compacted.');
	return h(
		'ol',
		{ class: 'history' },
		list.map((entry, index) => {
			const previous = list[index + 1];
			const hasNoPrevious = entry.deleted || !previous || previous.deleted;
			return h(
				'li',
				{},
				h(
					'p',
					{},
					h('strong', {}, formatCount(entry.revision)),
					' ',
					h(
						'span',
						{ class: 'muted' },
						entry.deleted ? 'deleted' : entry.version === 1 ? 'created' : `version ${formatCount(entry.version)}`,
						entry.user && ` by ${entry.user}`,
						entry.time > 0 && `, ${formatAge(entry.time)}`,
					),
					!entry.deleted &&
						entry.revision !== current?.revision &&
						canEdit(key) &&
						h('button', { class: 'quiet', onclick: () => restoreRevision(key, entry, current) }, 'Restore'),
				),
				entry.deleted
					? null
					: hasNoPrevious
						? h('pre', { class: 'value', tabindex: 0 }, formatValue(entry).slice(0, 4000))
						: diff.renderDiff(formatValue(previous), formatValue(entry)),
			);
		}),
		more && h('li', { class: 'muted' }, 'Older revisions are not shown.'),
	);
}

const restoreRevision = (key, entry, current) =>
	showDialog({
		title: `Restore the value of revision ${formatCount(entry.revision)}?`,
		submitLabel: 'Restore',
		text: current
			? ['The current value changes as follows:', diff.renderDiff(formatValue(current), formatValue(entry))]
			: 'The key is recreated.',
		onSubmit: async () => {
			if (
				await compareAndSwap(
					key,
					current?.revision ?? 0,
					putOp({ key, value: entry.value, ...(current && current.lease !== '0' ? { ignore_lease: true } : {}) }),
				)
			)
				throw new Error('Another client modified the key. Review the new value before you restore.');
		},
	}).then((saved) => saved && showToast('Restored.'));
