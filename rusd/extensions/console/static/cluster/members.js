// The table of members.

import { h } from '../dom.js';
import { formatBytes, formatCount, formatDuration, formatPercent } from '../format.js';
import { canAdminister } from '../permissions.js';
import { applyLag, awaitsPromotion, cluster, hasNoLeader, status as clusterStatus } from '../status.js';
import { button, renderGauge, renderTable } from '../widgets.js';
import { consoleLink } from './elsewhere.js';
import { awaitsPair, promoteMember, removeMember, transferLeadership } from './member-actions.js';

const TITLES = ['Member', 'Role', 'Applied index', 'DB quota', 'Memory', 'Event loop', 'Version', ' Actions'];

export function renderMembers(members) {
	const maxLag = 1.25 * Math.max(100, ...members.filter(({ status }) => status).map(applyLag));
	const rows = members.map((member) => renderMember(member, maxLag));
	return h(
		'div',
		{ class: 'scroll', role: 'region', 'aria-label': 'Members', tabindex: 0 },
		renderTable('members', TITLES, rows),
	);
}

function roleOf(member) {
	if (!member.status) return member.hasStarted ? 'unreachable' : 'not started';
	if (member === cluster().leader) return 'leader';
	return member.isReadReplica ? 'read replica' : member.isLearner ? 'learner' : 'follower';
}

// Says since when a member is down: since the last other member lost its connection, if any ever had one.
function downtimeText({ id }) {
	const ages = cluster().members.flatMap(({ disconnected }) => disconnected[id] ?? []);
	return ages.length > 0 && `down ${formatDuration(Math.min(...ages))}`;
}

function renderMember(member, maxLag) {
	const { name, status, clientUrls, peerUrls, process, version } = member;
	const role = roleOf(member);
	const address = (clientUrls[0] ?? peerUrls[0]).replace(/^https?:\/\//, '');
	return h(
		'tr',
		{ key: member.id, class: !status && 'down' },
		h(
			'th',
			{ scope: 'row' },
			name,
			member === cluster().local && h('span', { class: 'tag' }, 'this member'),
			h('small', {}, address),
		),
		h(
			'td',
			{},
			h('span', { class: role === 'leader' ? 'role leader' : 'role' }, role),
			h('small', {}, status ? `up ${formatDuration(process.uptime)}` : downtimeText(member)),
			status && awaitsPair(member) && h('small', {}, 'votes once another machine joins'),
		),
		status ? renderApplied(member, maxLag) : h('td', {}),
		// In bytes, equal data would look like divergence: each member flushes and compacts at its own times.
		renderUsage('DB quota', status?.size, status?.quota, (size, max) => `${formatPercent(size / max)} of ${formatBytes(max)}`),
		renderUsage('Memory', process.memory, process.memoryLimit, (used, max) => `${formatBytes(used)} of ${formatBytes(max)}`),
		renderUsage('Event loop', process.load, status && 1, (load) => `${formatPercent(load)} busy`),
		h('td', { class: 'version' }, version && `rusd ${version}`, status && h('small', {}, `etcd ${status.version}`)),
		h('td', { class: 'actions' }, !clusterStatus.error && renderActions(member, role)),
	);
}

function renderActions(member, role) {
	const canChange = canAdminister() && !hasNoLeader();
	return [
		canChange && role === 'follower' && button('Transfer leadership', () => transferLeadership(member), 'quiet'),
		canChange && member.status && awaitsPromotion(member) && button('Promote', () => promoteMember(member), 'quiet'),
		member !== cluster().local && member.status && consoleLink(member, 'Console', 'quiet'),
		canChange && cluster().members.length > 1 && button('Remove', () => removeMember(member), 'quiet destructive'),
	];
}

const renderUsage = (label, value, max, describe) =>
	max > 0 ? h('td', { 'data-label': label }, renderGauge(value, max), h('small', {}, describe(value, max))) : h('td', {});

const SCALE_TICKS = Array.from({ length: 21 }, (_, index) => `M${index * 6 + 0.5} ${index % 5 ? 7 : 4}V11`).join('');

// The right end of the scale is the commit index, and the needle is the member's applied index.
function renderApplied(member, maxLag) {
	const lag = applyLag(member);
	const needleX = 120.5 - Math.min(120, (120 * lag) / maxLag);
	return h(
		'td',
		{ 'data-label': 'Applied index' },
		h(
			'svg',
			{ class: 'lag-scale', width: 124, height: 14, viewBox: '0 0 124 14', 'aria-hidden': 'true' },
			h('path', { class: 'scale', d: SCALE_TICKS }),
			h('path', { class: 'needle', style: { transform: `translateX(${needleX.toFixed(1)}px)` }, d: 'M0 1V13' }),
		),
		h('small', {}, lag > 0 ? `${formatCount(lag)} behind` : formatCount(member.status.applied)),
	);
}
