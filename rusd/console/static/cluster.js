// The Cluster page: problems, members, and maintenance actions.

import { call, PERMISSION_DENIED, ApiError, logIn, stream } from './api.js';
import { consoleLink, openConsole } from './login-handoff.js';
import { showDialog, showToast } from './dialogs.js';
import { h, render } from './dom.js';
import { formatAge, formatCount, formatId, pluralize, now, formatBytes } from './format.js';
import {
	pollStatus,
	consoleUrl,
	hasNoLeader,
	subscribe,
	memberName,
	maxCommitIndex,
	cluster,
	formatRecoveryPoint,
	failureTolerance,
	listProblems,
} from './status.js';
import { loadPermissions, permissions } from './permissions.js';

export function mount(page, signal) {
	const draw = () =>
		signal.aborted || render(page, ...(cluster.updatedAt ? renderPage() : [h('p', { class: 'loading' }, 'Loading…')]));
	subscribe(draw, signal);
	draw();
	loadPermissions().then(draw, () => {});
}

function renderPage() {
	const { members, failure } = cluster,
		problems = listProblems();
	return [
		h('h1', { class: 'headline' }, headlineText(problems)),
		problems.length > 0 && h('ul', { class: 'problems' }, problems.map(renderProblem)),
		members.length > 0 &&
			h(
				'section',
				{ class: failure ? 'stale' : '' },
				h('div', { class: 'scroll', role: 'region', 'aria-label': 'Members', tabindex: 0 }, renderMembers(members)),
			),
		members.length > 0 && h('section', { class: failure ? 'stale' : '' }, renderStats()),
		members.some(({ acts }) => acts.length) && renderRemediations(members),
		members.length > 0 &&
			!failure &&
			permissions.isAdmin &&
			h('section', {}, h('h2', {}, 'Maintenance'), renderMaintenance()),
	];
}

// Lists the members' automatic remediations, newest first.
function renderRemediations(members) {
	const events = members.flatMap(({ name, acts }) => acts.map((event) => ({ ...event, name })));
	return h(
		'section',
		{},
		h('h2', {}, 'Automatic remediations'),
		h(
			'ul',
			{ class: 'remediations' },
			events
				.sort((a, b) => b.time - a.time)
				.slice(0, 10)
				.map(({ time, name, text }) => h('li', {}, h('strong', {}, name), ` ${text}`, h('small', {}, formatAge(time)))),
		),
	);
}

function headlineText(problems) {
	const { members, leader, failure } = cluster;
	if (failure) return 'Cluster status unavailable';
	if (leader === '0') return failureTolerance() < 0 ? 'No quorum' : 'No leader';
	if (problems.some(({ level }) => level === 'bad')) return 'The cluster needs attention';
	const up = members.filter(({ status }) => status).length;
	if (members.length === 1) return `${memberName(leader)} is up (single-member cluster)`;
	return up === members.length
		? `All ${up} members are up, ${memberName(leader)} is the leader`
		: `${up} of ${members.length} members are up, ${memberName(leader)} is the leader`;
}

const renderProblem = ({ level, text, advice, action }) =>
	h(
		'li',
		{ class: level },
		h('p', {}, h('strong', {}, text), ' ', advice),
		action === 'other-consoles' &&
			cluster.members
				.filter(({ id }) => id !== cluster.localId)
				.map((member) => consoleLink(member, `Open ${member.name}`)),
		action === 'login' && h('button', { onclick: () => logIn().then(pollStatus) }, 'Log in'),
		permissions.isAdmin &&
			action === 'reclaim-space' && [
				h('button', { onclick: compact }, 'Compact'),
				h('button', { onclick: defragment }, 'Defragment'),
			],
		permissions.isAdmin &&
			(action === 'disarm' || (action === 'reclaim-space' && cluster.alarms.length > 0)) &&
			h('button', { onclick: disarmAlarms }, 'Disarm alarm'),
	);

function renderMembers(members) {
	const commitIndex = maxCommitIndex(),
		maxLag = Math.max(100, ...members.map(({ status }) => (status ? commitIndex - status.applied : 0))) * 1.25;
	return h(
		'table',
		{ class: 'members' },
		h(
			'thead',
			{},
			h(
				'tr',
				{},
				['Member', 'Role', 'Applied index', 'DB size', 'Version', ''].map((title, index) =>
					h(
						'th',
						{ scope: 'col', class: index === 5 ? 'actions' : '' },
						title || h('span', { class: 'visually-hidden' }, 'Actions'),
					),
				),
			),
		),
		h(
			'tbody',
			{},
			members.map((member) => renderMember(member, commitIndex, maxLag)),
		),
	);
}

function renderMember(member, commitIndex, maxLag) {
	const { id, name, status, learner, readReplica, urls } = member;
	const isLeader = id === cluster.leader && Boolean(status),
		lag = status ? commitIndex - status.applied : 0;
	return h(
		'tr',
		{ class: status ? '' : 'down' },
		h(
			'th',
			{ scope: 'row' },
			name,
			id === cluster.localId && h('span', { class: 'tag' }, 'this member'),
			h('small', {}, urls[0]?.replace(/^https?:\/\//, '') ?? formatId(id)),
		),
		h(
			'td',
			{},
			h(
				'span',
				{ class: `role ${isLeader ? 'leader' : ''}` },
				!status ? 'unreachable' : isLeader ? 'leader' : readReplica ? 'read replica' : learner ? 'learner' : 'follower',
			),
		),
		h(
			'td',
			{},
			status ? renderLagScale(lag, maxLag) : null,
			h('small', {}, !status ? '' : lag > 0 ? `${formatCount(lag)} behind` : `${formatCount(status.applied)}`),
		),
		h(
			'td',
			{},
			status && [
				renderGauge(status.size, status.quota),
				h(
					'small',
					{},
					status.quota > 0 ? `${formatBytes(status.size)} of ${formatBytes(status.quota)}` : formatBytes(status.size),
				),
			],
		),
		h(
			'td',
			{ class: 'data' },
			member.version && `rusd ${member.version}`,
			status && h('small', {}, `etcd ${status.version}`),
		),
		!cluster.failure &&
			h(
				'td',
				{ class: 'actions' },
				permissions.isAdmin &&
					status &&
					!isLeader &&
					!learner &&
					!hasNoLeader() &&
					h('button', { class: 'quiet', onclick: () => requestLeaderTransfer(member) }, 'Transfer leadership'),
				permissions.isAdmin &&
					status &&
					learner &&
					!readReplica &&
					h('button', { class: 'quiet', onclick: () => promoteMember(member) }, 'Promote'),
				id !== cluster.localId && status && consoleLink(member, 'Console', 'quiet'),
				permissions.isAdmin &&
					allMembers().length > 1 &&
					!hasNoLeader() &&
					!status &&
					h('button', { class: 'quiet destructive', onclick: () => removeMember(member) }, 'Remove'),
			),
	);
}
const allMembers = () => cluster.members;

// Draws a member's apply lag. The right end of the scale is the commit index, and the needle is the applied index.
function renderLagScale(lag, maxLag) {
	const ticks = Array.from({ length: 21 }, (_, index) => `M${index * 6 + 0.5} ${index % 5 ? 7 : 4}V11`).join('');
	const needleX = 120.5 - Math.min(120, (120 * lag) / maxLag);
	return h(
		'svg',
		{ class: 'lag-scale', width: 124, height: 14, viewBox: '0 0 124 14', 'aria-hidden': 'true' },
		h('path', { class: 'scale', d: ticks }),
		h('path', { class: 'needle', style: { transform: `translateX(${needleX.toFixed(1)}px)` }, d: 'M0 1V13' }),
	);
}

function renderGauge(value, max) {
	const fraction = max > 0 ? Math.min(1, value / max) : 0;
	return h(
		'svg',
		{
			class: `gauge ${fraction > 0.8 ? 'high' : ''}`,
			width: 92,
			height: 14,
			viewBox: '0 0 92 14',
			'aria-hidden': 'true',
		},
		h('rect', { class: 'track', x: 0, y: 5, width: 92, height: 4, rx: 2 }),
		h('rect', { class: 'fill', x: 0, y: 5, width: Math.max(2, 92 * fraction).toFixed(1), height: 4, rx: 2 }),
	);
}

function renderStats() {
	const localStatus = allMembers().find(({ id }) => id === cluster.localId)?.status ?? {};
	return h(
		'dl',
		{ class: 'stats' },
		[
			['Revision', formatCount(cluster.revision)],
			['Raft term', formatCount(localStatus.term)],
			['Commit index', formatCount(localStatus.commit)],
			['DB size', formatBytes(localStatus.size)],
			['DB size in use', formatBytes(localStatus.used)],
			['Failure tolerance', failureTolerance() < 0 ? 'no quorum' : pluralize(failureTolerance(), 'member')],
			...(cluster.archive ? [['Backup recovery point', formatRecoveryPoint(cluster.archive)]] : []),
		].map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value))),
	);
}

const renderMaintenance = () =>
	h(
		'ul',
		{ class: 'maintenance' },
		[
			['Save snapshot', 'Downloads a backup in etcd’s format, for rusd snapshot restore or etcdutl.', saveSnapshot],
			['Compact history', 'Discards old revisions. Current values are not affected.', compact],
			['Defragment', 'Rewrites this member’s database to release unused disk space.', defragment],
			['Add member', 'Adds a learner, which you promote once it has caught up.', addMember],
		].map(([title, text, onClick]) => h('li', {}, h('button', { onclick: onClick }, title), h('span', {}, text))),
	);

async function finishAction(dialogResult, text) {
	if (await dialogResult) showToast(text);
	pollStatus();
}

const requestLeaderTransfer = (member) =>
	cluster.localId === cluster.leader
		? transferLeadership(member)
		: showDialog({
				title: `Transfer leadership to ${member.name}?`,
				text: `Only the leader can transfer leadership. Use the console of ${memberName(cluster.leader)}.`,
				submitLabel: `Open the console of ${memberName(cluster.leader)}`,
				onSubmit: async () => openConsole(consoleUrl(allMembers().find(({ id }) => id === cluster.leader))),
			});

const transferLeadership = (member) =>
	finishAction(
		showDialog({
			title: `Transfer leadership to ${member.name}?`,
			text: `${memberName(cluster.leader)} steps down. Requests are delayed by a few milliseconds; none is lost.`,
			submitLabel: 'Transfer',
			onSubmit: () => call('maintenance/transfer-leadership', { targetID: member.id }),
		}),
		`${member.name} is now the leader.`,
	);

const promoteMember = (member) =>
	finishAction(
		showDialog({
			title: `Promote ${member.name} to a voting member?`,
			text: 'It will count toward quorum. Promotion is rejected until the learner has caught up.',
			submitLabel: 'Promote',
			onSubmit: () => call('cluster/member/promote', { ID: member.id }),
		}),
		`${member.name} is now a voting member.`,
	);

const removeMember = (member) =>
	finishAction(
		showDialog({
			title: `Remove ${member.name} from the cluster?`,
			danger: true,
			text: `A removed member cannot rejoin with its data. To use it again, delete its data directory and add it as a new member. ${pluralize(allMembers().length - 1, 'member')} ${allMembers().length === 2 ? 'remains' : 'remain'}.`,
			submitLabel: `Remove ${member.name}`,
			onSubmit: () => call('cluster/member/remove', { ID: member.id }),
		}),
		`Removed ${member.name}.`,
	);

const addMember = () =>
	finishAction(
		showDialog({
			title: 'Add a member',
			text: 'After adding the member, start it with --initial-cluster-state=existing. Promote it once it has caught up.',
			fields: [{ name: 'url', label: 'Peer URL', type: 'url', required: true, placeholder: 'http://10.0.0.14:2380' }],
			submitLabel: 'Add as learner',
			onSubmit: ({ url }) => call('cluster/member/add', { peerURLs: [url], isLearner: true }),
		}),
		'Member added. You can start it now.',
	);

const disarmAlarms = () =>
	finishAction(
		showDialog({
			title: 'Disarm all alarms?',
			submitLabel: 'Disarm',
			text: 'The cluster accepts writes again. If the cause persists, the alarm is raised again.',
			onSubmit: async () => {
				for (const { memberID, alarm } of cluster.alarms)
					await call('maintenance/alarm', { action: 'DEACTIVATE', memberID, alarm });
			},
		}),
		'Alarms disarmed.',
	);

const DAY_S = 86400,
	RETENTION_OPTIONS = [
		[DAY_S, 'the last day'],
		[3600, 'the last hour'],
		[600, 'the last ten minutes'],
		[0, 'the current revision only'],
	];

// Returns the latest revision that is at least `seconds` old, or null if the member knows of none.
async function revisionBefore(seconds) {
	if (!seconds) return cluster.revision;
	const time = String(Math.floor(now()) - seconds);
	return call('insight/revisionat', { time }).then(
		({ revision }) => Number(revision),
		() => null,
	);
}

// Prompts for a compaction. It preselects the longest retention that discards anything, but never the last option.
async function compact() {
	const [{ compact_revision: compactRevision = 1 }, ...revisions] = await Promise.all([
		call('insight/history', { key: btoa('\0'), limit: 1 }).catch(() => ({})),
		...RETENTION_OPTIONS.map(([seconds]) => revisionBefore(seconds)),
	]);
	const discardsHistory = revisions.map((revision) => revision > Number(compactRevision));
	const options = RETENTION_OPTIONS.map(([, text], index) => [
		String(index),
		discardsHistory[index]
			? `${text}: compact up to revision ${formatCount(revisions[index])}`
			: `${text}: nothing to compact`,
	]);
	const defaultOption =
		discardsHistory.indexOf(true) < RETENTION_OPTIONS.length - 1 ? discardsHistory.indexOf(true) : -1;
	return finishAction(
		showDialog({
			title: 'Compact the history?',
			danger: true,
			text: 'Current values are not affected. Older revisions and deleted keys are permanently removed from the database. Watches that are behind the compaction revision are canceled.',
			fields: [
				{ name: 'kept', label: 'History to keep', options, value: String(defaultOption < 0 ? 1 : defaultOption) },
			],
			submitLabel: 'Compact',
			onSubmit: ({ kept }) => {
				if (!discardsHistory[kept]) throw new Error('There is nothing to compact. Choose a shorter period.');
				return call('kv/compaction', { revision: revisions[kept] });
			},
		}),
		'History compacted.',
	);
}

const defragment = () =>
	finishAction(
		showDialog({
			title: `Defragment ${memberName(cluster.localId)}?`,
			text: 'This takes seconds to minutes. The member keeps serving requests, with slightly higher latency.',
			submitLabel: 'Defragment',
			onSubmit: () => call('maintenance/defragment', {}, AbortSignal.timeout(600000)),
		}),
		'Defragmentation finished.',
	);

function saveSnapshot() {
	const localStatus = allMembers().find(({ id }) => id === cluster.localId)?.status;
	return finishAction(
		showDialog({
			title: 'Save a snapshot?',
			text: `Downloads all keys, leases, users and roles from ${memberName(cluster.localId)}: up to ${formatBytes(localStatus?.used)}. The file contains every value, so store it securely.`,
			submitLabel: 'Save',
			onSubmit: async (_, setProgress) => {
				const chunks = [];
				let receivedBytes = 0;
				for await (const { blob, remaining_bytes: remainingBytes } of stream('maintenance/snapshot', {})) {
					chunks.push(Uint8Array.from(atob(blob ?? ''), (character) => character.charCodeAt(0)));
					receivedBytes += chunks.at(-1).length;
					setProgress(`${Math.floor((100 * receivedBytes) / (receivedBytes + Number(remainingBytes ?? 0)))}%`);
				}
				if (!receivedBytes) throw new ApiError('the member sent an empty snapshot', PERMISSION_DENIED);
				const url = URL.createObjectURL(new Blob(chunks));
				h('a', { href: url, download: `rusd-${new Date().toISOString().slice(0, 16).replace(':', '')}.db` }).click();
				setTimeout(() => URL.revokeObjectURL(url), 60000);
			},
		}),
		'Snapshot downloaded.',
	);
}
