// The Cluster page: problems, members, quotas and maintenance.

import { call, ifRefused } from '../api.js';
import { h } from '../dom.js';
import { formatBytes, formatCount, pluralize } from '../format.js';
import { canAdminister } from '../permissions.js';
import { Resource } from '../resource.js';
import { describeReplication } from '../standby.js';
import { cluster, failureTolerance, hasNoLeader, isNearQuota, status } from '../status.js';
import { button, headline, paragraph, renderPairs } from '../widgets.js';
import { consoleLink } from './elsewhere.js';
import { renderEvents } from './events.js';
import { compact, defragment, disarmAlarms, saveSnapshot } from './maintenance.js';
import { addMember, inviteMachine, showStartCommand } from './member-actions.js';
import { renderMembers } from './members.js';
import { formatRecoveryPoint, listProblems } from './problems.js';
import { prefixText, renderQuotas } from './quotas.js';

const SCAN_INTERVAL_MS = 60000; // finding the largest prefix scans the history

// Returns {text, used, scannedAt} while a database is nearly full, and otherwise null. It scans again sooner if space has
// been freed.
async function findLargestPrefix(previous) {
	if (!canAdminister() || !cluster().members.some(isNearQuota)) return null;
	const { used } = cluster().local.status;
	if (previous && Date.now() - previous.scannedAt < SCAN_INTERVAL_MS && used >= 0.9 * previous.used) return previous;
	const usage = (depth) => call('insight/usage', { grouping: { depth, limit: 1 } }).catch(ifRefused(null));
	const [group] = ((await usage(2)) ?? (await usage(1)))?.groups ?? []; // there may be too many groups at depth 2
	const size = group && formatBytes(Number(group.size ?? 0) + Number(group.old_size ?? 0));
	return { text: group && ` The largest prefix is ${prefixText(group)}: ${size} with its history.`, used, scannedAt: Date.now() };
}

// A standby copies its source's compactions. If it forwarded one, it would compact the source.
const canCompact = () => !cluster().role.isStandby && !cluster().role.isFenced;

export class ClusterPage {
	expandedQuotas = new Set();

	constructor(signal) {
		this.largestPrefix = new Resource(signal, 2000, findLargestPrefix);
	}

	view() {
		const problems = listProblems();
		const { members, role, local } = cluster();
		return [
			headline(headlineText(problems)),
			problems.length > 0 &&
				h(
					'ul',
					{ class: 'problems' },
					problems.map((problem) => this.renderProblem(problem)),
				),
			local &&
				h(
					'div',
					{ class: status.error && 'stale' },
					h('section', {}, renderMembers(members)),
					h('section', {}, renderStats()),
					renderEvents(members),
					(role.isStandby || role.isFenced) &&
						h(
							'section',
							{ class: 'replication' },
							h('h2', {}, 'Replication'),
							renderPairs('stats', describeReplication(cluster())),
						),
				),
			renderQuotas(this.expandedQuotas),
			local && !status.error && canAdminister() && h('section', {}, h('h2', {}, 'Maintenance'), renderMaintenance(local)),
		];
	}

	renderProblem({ id, level, text, advice, remedy, member }) {
		const needsSpace = remedy === 'low-space' || remedy === 'no-space';
		const others = cluster().members.filter((each) => each !== cluster().local);
		return h(
			'li',
			{ key: `${id} ${member?.id}`, class: level },
			paragraph(h('strong', {}, text), ' ', advice, needsSpace && isNearQuota(member ?? {}) && this.largestPrefix.value?.text),
			remedy === 'other-consoles' && others.map((each) => consoleLink(each, `Open ${each.name}`)),
			remedy === 'start' && button('Show the command', () => showStartCommand(member)),
			canAdminister() && [
				needsSpace && canCompact() && button('Compact', compact),
				needsSpace && member && button(`Defragment ${member.name}`, () => defragment(member)),
				(remedy === 'no-space' || remedy === 'disarm') && button('Disarm alarm', disarmAlarms),
			],
		);
	}
}

function headlineText(problems) {
	const { members, leader } = cluster();
	if (status.error) return 'Cluster status unavailable';
	if (hasNoLeader()) return failureTolerance() < 0 ? 'No quorum' : 'No leader';
	if (problems.some(({ level }) => level === 'bad')) return 'The cluster needs attention';
	if (members.length === 1) return `${leader.name} is up (single-member cluster)`;
	const up = members.filter((member) => member.status).length;
	return `${up === members.length ? 'All' : `${up} of`} ${members.length} members are up, ${leader.name} is the leader`;
}

function renderStats() {
	const { revision, local, archive } = cluster();
	const tolerance = failureTolerance();
	return renderPairs('stats', [
		['Revision', formatCount(revision)],
		['Raft term', formatCount(local.status.term)],
		['Commit index', formatCount(local.status.commit)],
		['DB size on this member', formatBytes(local.status.size)],
		['Of that, in use', formatBytes(local.status.used)],
		['Failure tolerance', tolerance >= 0 ? pluralize(tolerance, 'member') : hasNoLeader() ? 'no quorum' : 'unknown'],
		archive && ['Backup recovery point', formatRecoveryPoint(archive)],
	]);
}

function renderMaintenance(local) {
	const item = (title, onclick, text) => h('li', {}, button(title, onclick), h('span', {}, text));
	return h(
		'ul',
		{ class: 'maintenance' },
		item(
			'Save snapshot',
			() => saveSnapshot(local),
			'Downloads a backup in etcd’s format, for rusd snapshot restore or etcdutl.',
		),
		canCompact() &&
			!hasNoLeader() &&
			item('Compact history', compact, 'Discards old revisions. Current values are not affected.'),
		item('Defragment', () => defragment(local), `Rewrites the database of ${local.name} to release unused disk space.`),
		!hasNoLeader() &&
			(cluster().isFromInit
				? item('Add machine', inviteMachine, 'Creates the command with which one further machine joins.')
				: item('Add member', addMember, 'Adds a learner, which you promote once it has caught up.')),
	);
}
