// Lists the cluster's problems. Any advice that could cost data comes from the member, so that it is that of `rusd doctor`.

import { UNREACHABLE } from '../api.js';
import { formatBytes, formatCount, formatDuration, formatMemberId, formatPercent, pluralize } from '../format.js';
import { isFence } from '../standby.js';
import { applyLag, cluster, failureTolerance, findMember, hasNoLeader, isNearQuota, status } from '../status.js';
import { prefixText, quotas, WARNING_FULLNESS } from './quotas.js';

const MAX_APPLY_LAG = 5000;

// `remedy` names the buttons that the Cluster page offers, and `member` is the member that they concern.
const problem = (level, text, advice, remedy, member) => ({ level, text, advice, remedy, member });
const plain = (text) => text.replaceAll('`', '');
const unreachableMembers = () => cluster().members.filter((member) => member.hasStarted && !member.status);

// Returns the problems, most severe first. A problem's `level` is 'bad' or 'warn'.
export function listProblems() {
	if (status.error) return [statusProblem(status.error)];
	const problems = [
		hasNoLeader() && leaderProblem(),
		...memberProblems(),
		...cluster().findings.filter(({ check }) => check === 'alarms').map(alarmProblem),
		...findingProblems(),
		...cluster().members.flatMap((member) => (member.status ? statusProblems(member) : [])),
		...quotaProblems(),
	];
	return problems.filter(Boolean).sort((a, b) => a.level.localeCompare(b.level));
}

const statusProblem = ({ code, message, sentence }) =>
	problem(
		'bad',
		code === UNREACHABLE ? sentence : `The status request failed: ${message}.`,
		status.value
			? `Showing the status of ${formatDuration((Date.now() - status.loadedAt) / 1000)} ago, and retrying. The other members also serve the console.`
			: 'Retrying.',
		'other-consoles',
	);

// Describes why there is no leader: quorum is lost, or an election is in progress.
export function leaderProblem() {
	if (failureTolerance() >= 0) {
		const advice = 'An election normally takes a second or two. If this persists, check the logs of the members.';
		return problem('bad', 'No leader: reads and writes wait for an election.', advice);
	}
	const voters = cluster().members.filter(({ isLearner }) => !isLearner);
	const lost = voters.filter((member) => !member.status).map(({ name }) => name);
	const reachable = voters.length - lost.length;
	return problem(
		'bad',
		'No quorum: writes and linearizable reads are unavailable.',
		`${reachable} of ${voters.length} voting members ${reachable === 1 ? 'is' : 'are'} reachable, and quorum is ${reachable - failureTolerance()}. ` +
			`Restart or reconnect ${lost.join(' or ')}. If they are running, only this member may be cut off.`,
		'other-consoles',
	);
}

function* memberProblems() {
	const tolerance = failureTolerance();
	const margin =
		tolerance > 0 ? ` and tolerates ${pluralize(tolerance, 'more failure')}` : ', but loses quorum if another member fails';
	for (const { name, isLearner } of unreachableMembers()) {
		const advice =
			hasNoLeader() || tolerance < 0
				? 'Check its log and its network, and restart it if it has exited.'
				: `The cluster is available${isLearner ? '' : margin}. Restart the member; it catches up automatically.`;
		yield problem('warn', `${name} is unreachable.`, advice);
	}
	for (const member of cluster().members.filter(({ hasStarted }) => !hasStarted)) {
		const advice = `Start it at ${member.peerUrls.join(', ')}${member.isReadReplica ? ' with --join and --read-replica' : ''}.`;
		yield problem('warn', 'A new member has not started yet.', advice, !member.isReadReplica && 'start', member);
	}
}

const capitalize = (text) => text.replace(/^./, (first) => first.toUpperCase());

const findingProblem = ({ severity, message, remedy }, subject) =>
	problem(
		severity === 'warning' ? 'warn' : 'bad',
		`${subject ? `${subject}: ${plain(message)}` : capitalize(plain(message))}.`,
		`${plain(remedy)}.`,
	);

// Adds the buttons for the alarm that a finding reports. A fence has none, and nor has the CORRUPT alarm of a history conflict.
function alarmProblem(finding) {
	const { alarms, findings } = cluster();
	const nameOf = ({ memberID: id }) => findMember(id)?.name ?? (id && formatMemberId(id));
	const own = alarms.filter((each) => !isFence(each) && nameOf(each) === finding.member);
	const noSpace = own.find(({ alarm }) => alarm === 'NOSPACE');
	const result = findingProblem(finding, finding.member);
	if (!noSpace) return { ...result, remedy: own.length > 0 && !findings.some(({ check }) => check === 'history') && 'disarm' };
	const member = findMember(noSpace.memberID);
	const usage = member?.status ? `Its database is at ${formatPercent(member.status.size / member.status.quota)} of its quota. ` : '';
	return { ...result, advice: usage + result.advice, remedy: 'no-space', member };
}

// The quota has its own entry, which also covers a history that is never compacted.
function* findingProblems() {
	const findings = [
		...cluster().members.flatMap((member) => member.findings.filter(({ check }) => check !== 'quota' && check !== 'compaction')),
		...cluster().findings.filter(({ check, severity }) => check === 'upgrade' || (check === 'backup' && severity === 'critical')),
	];
	for (const finding of new Map(findings.map((each) => [each.message, each])).values()) {
		const affected = new Set(findings.filter(({ message }) => message === finding.message).map(({ member }) => member));
		yield findingProblem(finding, [...affected].join(', '));
	}
}

const statusProblems = (member) => [
	isNearQuota(member) &&
		!cluster().alarms.some(({ memberID }) => memberID === member.id) &&
		problem(
			'warn',
			`The database of ${member.name} is at ${formatPercent(member.status.size / member.status.quota)} of its quota.`,
			`At ${formatBytes(member.status.quota)} puts are rejected. Compact and defragment, or raise --quota-backend-bytes.`,
			'low-space',
			member,
		),
	applyLag(member) > MAX_APPLY_LAG &&
		problem(
			'warn',
			`${member.name} lags by ${formatCount(applyLag(member))} Raft entries.`,
			'If the lag does not shrink, check its disk and network.',
		),
	...member.status.errors
		.filter((text) => !/no leader|alarm:|standby has stopped/.test(text))
		.map((text) => problem('bad', `${member.name} reports: ${text.replace(/^etcdserver: /, '')}.`, 'See its log for details.')),
];

function* quotaProblems() {
	for (const { quota, usage, omitted, rejections, isRejecting } of quotas.value ?? []) {
		const remedy = 'Delete keys there, or raise the limit with rusd quota set.';
		if (isRejecting) {
			const subject = `${quota.each_child ? 'a child of ' : ''}${prefixText(quota)}`;
			const advice = `${prefixText(usage[0])} uses ${formatPercent(usage[0].fullness ?? 0)} of it. ${remedy}`;
			yield problem('bad', `Writes to ${subject} are being rejected by its prefix quota.`, advice);
			continue;
		}
		const full = usage.filter(({ fullness }) => fullness > WARNING_FULLNESS);
		if (!full.length) continue;
		const count = `${omitted && full.length === usage.length ? 'At least ' : ''}${formatCount(full.length)}`;
		const text =
			full.length > 1
				? `${count} children of ${prefixText(quota)} use more than ${formatPercent(WARNING_FULLNESS)} of their prefix quota.`
				: `${prefixText(full[0])} uses ${formatPercent(full[0].fullness)} of its prefix quota.`;
		const effect = rejections
			? `It has rejected ${pluralize(rejections, 'write')} since this member started.`
			: 'Puts beyond 100% are rejected.';
		yield problem('warn', text, `${quota.warn_only ? 'This quota only warns.' : effect} ${remedy}`);
	}
}

// Formats the recovery point objective (RPO): the age of the newest restorable point.
export const formatRecoveryPoint = ({ recovery_point_age_ms: age }) =>
	age === undefined ? 'none' : `${formatDuration(age / 1000)} old`;
