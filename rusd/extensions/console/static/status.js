// Polls the cluster's status while the tab is visible, and derives the list of problems from it.

import { call, ApiError, UNREACHABLE, needsLogin } from './api.js';
import { formatCount, pluralize, formatBytes, formatDuration } from './format.js';
import { isFence, role, updateRole } from './standby.js';

// The latest status. `updatedAt` and `lastSuccessAt` are in milliseconds, and 0 until then. IDs are decimal strings.
export const cluster = {
	archive: null,
	standbyText: null, // the module standby-text.js, once it is needed
	members: [],
	alarms: [],
	upgradeStep: '',
	revision: 0,
	localId: '0',
	leader: '0',
	failure: null,
	updatedAt: 0,
	lastSuccessAt: 0,
};
const listeners = new Set();
let timer = 0;

// Calls `listener` after every poll, until `signal` aborts.
export function subscribe(listener, signal) {
	listeners.add(listener);
	signal.addEventListener('abort', () => listeners.delete(listener));
}

// Returns the leader's continuous backup status, or else any member's copy of it.
const archiveStatus = (members, leader) =>
	(members.find(({ id, archive }) => archive && id === leader) ?? members.find(({ archive }) => archive))?.archive;

// Formats the recovery point objective (RPO): the age of the newest restorable point.
export const formatRecoveryPoint = ({ recovery_point_age_ms: age }) =>
	age === undefined ? 'none' : `${formatDuration(Math.round(Number(age) / 1000))} old`;

// Polls the status now, notifies the subscribers, and schedules the next poll.
export async function pollStatus() {
	clearTimeout(timer);
	try {
		const response = await call('overview/members', {}, AbortSignal.timeout(4000));
		const members = (response.members ?? [])
			.map(({ member, status, error, rusd_version: version, report = {} }) => ({
				id: member.ID,
				name: member.name || '(not started)',
				started: Boolean(member.name),
				urls: member.clientURLs ?? [],
				peers: member.peerURLs ?? [],
				learner: Boolean(member.isLearner),
				readReplica: Boolean(member.isReadReplica),
				error: error ?? '',
				version: version ?? '',
				findings: report.findings ?? [],
				archive: report.archive,
				standby: report.standby,
				remediations: (report.remediations ?? []).map(({ time, text }) => ({ time: Number(time), text })),
				elections: report.elections ?? [],
				disconnected: report.disconnected_seconds ?? {},
				process: parseProcess(report, cluster.members.find(({ id }) => id === member.ID)?.process),
				status: status && parseStatus(status),
			}))
			.sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));
		const localId = response.header.member_id;
		const { status: localStatus, standby } = members.find(({ id }) => id === localId) ?? {};
		if (standby) cluster.standbyText ??= await import('./standby-text.js');
		updateRole(standby);
		Object.assign(cluster, {
			archive: archiveStatus(members, localStatus?.leader),
			members,
			localId,
			alarms: response.alarms ?? [],
			upgradeStep: response.next_step ?? '',
			leader: localStatus?.leader ?? '0',
			revision: Number(response.header.revision ?? 0),
			failure: null,
			updatedAt: Date.now(),
			lastSuccessAt: Date.now(),
		});
	} catch (error) {
		cluster.failure = error instanceof ApiError ? error : new ApiError(error.message, UNREACHABLE);
		cluster.updatedAt = Date.now();
	}
	for (const listener of [...listeners]) listener();
	if (!document.hidden) timer = setTimeout(pollStatus, cluster.failure ? 1000 : 1500);
}
document.addEventListener('visibilitychange', () => {
	if (!document.hidden && cluster.updatedAt) pollStatus();
});

const parseStatus = (status) => ({
	version: status.version,
	leader: status.leader ?? '0',
	errors: status.errors ?? [],
	size: Number(status.dbSize ?? 0),
	used: Number(status.dbSizeInUse ?? 0),
	quota: Number(status.dbSizeQuota ?? 0),
	commit: Number(status.raftIndex ?? 0),
	applied: Number(status.raftAppliedIndex ?? 0),
	term: Number(status.raftTerm ?? 0),
});

// The event loop's load is its CPU time since the `previous` poll, or else since the member started.
function parseProcess(report, previous) {
	const { uptime_seconds: uptime = 0, loop_cpu_seconds: cpu = 0 } = report,
		since = previous?.uptime < uptime && previous.cpu <= cpu ? previous : { uptime: 0, cpu: 0 };
	return {
		uptime,
		cpu,
		load: Math.min(1, (cpu - since.cpu) / (uptime - since.uptime || 1)),
		memory: Number(report.memory_bytes ?? 0),
		memoryLimit: Number(report.memory_limit_bytes ?? 0),
	};
}

export const memberName = (id) => cluster.members.find((member) => member.id === id)?.name ?? 'a removed member';
export const consoleUrl = (member) => (member.urls[0] ? `${member.urls[0]}/console` : null);
export const maxCommitIndex = () => Math.max(0, ...cluster.members.map(({ status }) => status?.commit ?? 0));

export const isNearQuota = ({ size, quota }) => quota > 0 && size > 0.8 * quota;
export const hasNoLeader = () => cluster.updatedAt > 0 && !cluster.failure && cluster.leader === '0';

// Returns the problems, most severe first: [{level: 'bad' | 'warn', text, advice, action}]. `action` names a remedy
// that the Cluster page offers as a button.
export function listProblems() {
	const { members, alarms, failure: error } = cluster;
	if (error) {
		return [
			{
				level: 'bad',
				text:
					error.code === UNREACHABLE
						? 'This member is unreachable.'
						: needsLogin(error)
							? 'Not logged in.'
							: `The status request failed: ${error.message}.`,
				advice: needsLogin(error)
					? 'This cluster requires authentication.'
					: cluster.lastSuccessAt
						? 'Showing the last known status and retrying every second. The other members also serve the console.'
						: 'Retrying every second.',
				action: needsLogin(error) ? 'login' : 'other-consoles',
			},
		];
	}
	const problems = [];
	const down = unreachableMembers();
	if (hasNoLeader()) problems.push(leaderProblem());
	for (const member of down) {
		const tolerance = failureTolerance();
		problems.push({
			level: 'warn',
			text: `${member.name} is unreachable.`,
			advice:
				cluster.leader === '0'
					? 'Check its log and its network, and restart it if it has exited.'
					: `The cluster is available${member.learner ? '' : tolerance > 0 ? ` and tolerates ${pluralize(tolerance, 'more failure')}` : ', but loses quorum if another member fails'}. Restart the member; it catches up automatically.`,
		});
	}
	for (const member of members.filter(({ started }) => !started)) {
		problems.push({
			level: 'warn',
			text: 'A new member has not started yet.',
			advice: `Start it at ${member.peers.join(', ')} with ${member.readReplica ? '--join and --read-replica' : '--initial-cluster-state=existing'}.`,
		});
	}
	if (cluster.upgradeStep && !down.length) {
		problems.push({
			level: 'warn',
			text: 'An upgrade is in progress.',
			advice: cluster.upgradeStep.replaceAll('`', ''),
		});
	}
	if (cluster.archive?.failure && !role.isCopying) {
		problems.push({
			level: 'bad',
			text: `Continuous backup is failing: ${cluster.archive.failure.replaceAll('`', '')}.`,
			advice: `Newest restorable point: ${formatRecoveryPoint(cluster.archive)}. Run rusd archive status, and check the leader's log.`,
		});
	}
	const findings = members.flatMap((member) => member.findings);
	const hasConflict = findings.some(({ check }) => check === 'history');
	for (const alarm of alarms) {
		const name = memberName(alarm.memberID);
		if (isFence(alarm)) {
			problems.push({
				level: 'bad',
				text: 'Fenced by a standby: this cluster accepts no writes.',
				advice:
					'No data is corrupt. Run rusd standby status on that standby, and use it if it is the primary. Do not disarm the CORRUPT alarm, which could leave two primaries.',
			});
		} else if (alarm.alarm === 'NOSPACE') {
			problems.push({
				level: 'bad',
				text: `The database of ${name} has reached its quota (NOSPACE alarm): all members reject puts.`,
				advice: `Delete unneeded keys and compact the history${role.isStandby ? ' on the source' : ''}. Then defragment, and disarm the alarm.`,
				action: 'reclaim-space',
			});
		} else if (alarm.alarm === 'CORRUPT' && !hasConflict) {
			// A member with a conflicting history raises this alarm too, and its data must be kept.
			problems.push({
				level: 'bad',
				text: `The data of ${name} differs from that of the other members (CORRUPT alarm).`,
				advice:
					'Writes are rejected. Remove that member, move its data directory away, add it again, and disarm the alarm.',
				action: 'disarm',
			});
		}
	}
	// The quota has its own entry below, which also covers a history that is never compacted.
	const listed = findings.filter(({ check }) => check !== 'quota' && check !== 'compaction');
	for (const [message, { severity, remedy }] of new Map(listed.map((each) => [each.message, each]))) {
		const affected = new Set(listed.filter((each) => each.message === message).map(({ member }) => member));
		problems.push({
			level: severity === 'warning' ? 'warn' : 'bad',
			text: `${[...affected].join(', ')}: ${message.replaceAll('`', '')}.`,
			advice: `${remedy.replaceAll('`', '')}.`,
		});
	}
	for (const { name, status, id } of members.filter((member) => member.status)) {
		if (isNearQuota(status) && !alarms.some((alarm) => alarm.memberID === id)) {
			problems.push({
				level: 'warn',
				text: `The database of ${name} is at ${Math.round((100 * status.size) / status.quota)}% of its quota.`,
				advice: `At ${formatBytes(status.quota)} puts are rejected. Compact and defragment, or raise --quota-backend-bytes.`,
				action: 'reclaim-space',
			});
		}
		const lag = maxCommitIndex() - status.applied;
		if (lag > 5000) {
			problems.push({
				level: 'warn',
				text: `${name} lags by ${formatCount(lag)} Raft entries.`,
				advice: 'If the lag does not shrink, check its disk and network.',
			});
		}
		for (const error of status.errors.filter((text) => !/no leader|alarm:|standby has stopped/.test(text))) {
			problems.push({
				level: 'bad',
				text: `${name} reports: ${error.replace(/^etcdserver: /, '')}.`,
				advice: 'See its log for details.',
			});
		}
	}
	return problems.sort((a, b) => (a.level > b.level) - (a.level < b.level));
}

const unreachableMembers = () => cluster.members.filter(({ status, started }) => !status && started);

// Describes why there is no leader: quorum is lost, or an election is in progress.
export function leaderProblem() {
	if (failureTolerance() >= 0) {
		return {
			level: 'bad',
			text: 'No leader: reads and writes wait for an election.',
			advice: 'An election normally takes a second or two. If this persists, check the logs of the members.',
		};
	}
	const voters = cluster.members.filter(({ learner }) => !learner),
		reachable = voters.filter(({ status }) => status).length,
		names = unreachableMembers().map(({ name }) => name);
	return {
		level: 'bad',
		text: 'No quorum: writes and linearizable reads are unavailable.',
		advice: `${reachable} of ${voters.length} voting members ${reachable === 1 ? 'is' : 'are'} reachable, and quorum is ${reachable - failureTolerance()}. Restart or reconnect ${names.join(' or ') || 'the others'}.`,
	};
}

// Returns how many more voters may fail before quorum is lost. It is negative without quorum.
export function failureTolerance() {
	const voters = cluster.members.filter(({ learner }) => !learner);
	return voters.filter(({ status }) => status).length - Math.floor(voters.length / 2) - 1;
}
