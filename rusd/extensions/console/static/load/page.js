// The Load page: this member's busiest prefixes and clients, charts of the last hour, and the storage by prefix.

import { call, PERMISSION_DENIED } from '../api.js';
import { consoleLink } from '../cluster/elsewhere.js';
import { h } from '../dom.js';
import { formatDuration } from '../format.js';
import { Resource, show } from '../resource.js';
import { cluster, findMember } from '../status.js';
import { empty, headline, paragraph, toggleButton } from '../widgets.js';
import { renderChart } from './chart.js';
import { CHARTS, linesOfAll, linesOfOne, loadMetrics } from './metrics.js';
import { renderBreadcrumbs, renderTop, renderUsage } from './tables.js';

const MAX_SAMPLES = 360;

// Returns the time axis that fits the given members' samples, or null if they have none.
function timeAxis(histories) {
	const sampled = histories.filter(({ count }) => count).sort((a, b) => a.missed - b.missed);
	if (!sampled.length) return null;
	const length = Math.min(MAX_SAMPLES, Math.max(...sampled.map(({ count, missed }) => count + missed)));
	const [{ seconds, end, missed }] = sampled;
	return { length, duration: length * seconds, end: end + missed * seconds };
}

// The tables need read permission on all keys.
const isDenied = ({ error }) => error?.code === PERMISSION_DENIED;

export class LoadPage {
	selectedId = null; // a member's ID, or null for all members
	cursor = { position: null };

	constructor(signal) {
		this.signal = signal;
		this.metrics = new Resource(signal, 5000, loadMetrics);
		// The member samples requests only during this call, which responds at the end of its interval.
		const topRequest = { grouping: { depth: 2, limit: 12 }, milliseconds: 2000 };
		this.top = new Resource(signal, 100, (_, request) => call('insight/top', topRequest, { signal: request }));
		this.selectPrefix('');
	}

	selectPrefix(prefix) {
		this.prefix = prefix;
		this.usage?.stop();
		this.usage = new Resource(this.signal, 15000, () => call('insight/usage', { grouping: { prefix: btoa(prefix), limit: 30 } }));
	}

	view() {
		const { members, local } = cluster();
		const selected = members.length === 1 ? local : findMember(this.selectedId);
		const metrics = this.metrics.value ?? new Map();
		const axis = timeAxis([...metrics].flatMap(([id, history]) => (!selected || id === selected.id ? [history] : [])));
		const filter = ({ id, name }) => toggleButton(name, (selected?.id ?? null) === id, () => (this.selectedId = id));
		const onSelect = (prefix) => this.selectPrefix(prefix);
		return [
			headline(axis ? `Load on ${selected?.name ?? 'all members'}${this.describePeriod(axis)}` : 'Load'),
			members.length > 1 &&
				h(
					'p',
					{ class: 'member-filter', role: 'group', 'aria-label': 'Members' },
					[{ id: null, name: 'All members' }, ...members].map(filter),
				),
			!isDenied(this.top) && this.renderTopSection(selected),
			h('section', {}, show(this.metrics, () => this.renderCharts(metrics, selected, axis))),
			!isDenied(this.usage) &&
				h(
					'section',
					{},
					h('h2', {}, 'Storage by prefix'),
					renderBreadcrumbs(this.prefix, onSelect),
					show(this.usage, (usage) => renderUsage(usage, this.prefix, onSelect)),
				),
		];
	}

	// A member samples only its own requests, so another member's tables are in its console.
	renderTopSection(selected) {
		const { members, local } = cluster();
		const isLocal = !selected || selected === local;
		const others = (selected ? [selected] : members).filter((each) => each !== local);
		// The section never shrinks, or the charts below it would jump with each sample.
		const ondraw = (element) => (element.style.minHeight = `${element.offsetHeight}px`);
		return h(
			'section',
			{ ondraw },
			h('h2', {}, `Top prefixes and clients on ${(selected ?? local)?.name ?? 'this member'}, per second`),
			isLocal && show(this.top, renderTop),
			others.length > 0 &&
				paragraph(
					'Each member shows the requests that it receives. ',
					others.map((each) => [consoleLink(each, `Open the console of ${each.name}`, '', '#/load'), ' ']),
				),
		);
	}

	describePeriod({ duration, end }) {
		const { position } = this.cursor;
		if (position === null) return `, last ${duration >= 3590 ? 'hour' : formatDuration(duration)}`;
		return ` at ${new Date(1000 * (end - (1 - position) * duration)).toLocaleTimeString()}`;
	}

	renderCharts(metrics, selected, axis) {
		const unreachable = (selected ? [selected] : cluster().members).filter(({ id }) => metrics.get(id)?.missed);
		const draw = (chart) => {
			const title = chart.unit === 'seconds' && !selected ? `${chart.title} p99` : chart.title;
			const lines = selected ? linesOfOne(chart, metrics.get(selected.id)) : linesOfAll(chart, metrics);
			return renderChart(
				{ ...chart, title },
				lines.map((line) => ({ ...line, values: line.values.slice(-axis.length) })),
				axis,
				this.cursor,
			);
		};
		return [
			unreachable.map(({ name }) => h('p', { class: 'warning' }, `${name} is unreachable.`)),
			axis ? h('div', { class: 'charts' }, CHARTS.map(draw)) : empty('Waiting for the first sample (up to 10 seconds).'),
		];
	}
}
