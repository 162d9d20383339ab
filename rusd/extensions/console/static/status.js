// The cluster's status, which every page needs. It is polled for as long as a login lasts.

import { ApiError, call, UNAVAILABLE, UNREACHABLE } from './api.js';
import { formatMemberId } from './format.js';
import { distrustPreviousValues, Resource } from './resource.js';
import { parseRole } from './standby.js';

const UNKNOWN_CLUSTER = { members: [], alarms: [], findings: [], role: parseRole() };
const instanceIds = new Set(); // of the processes that have served this page; a load balancer alternates between several

export let status = null;

export function pollStatus(signal) {
	status = new Resource(signal, 1500, fetchCluster);
}

// The latest status. Member IDs are decimal strings. `local` is the member that serves the page, and `leader` is the one
// that it follows, if any.
export const cluster = () => status.value ?? UNKNOWN_CLUSTER;

export async function fetchCluster(previous) {
	const response = await call('overview/members', {}, { timeoutMs: 4000 });
	const members = (response.members ?? [])
		.map((state) =>
			parseMember(
				state,
				previous?.members.find(({ id }) => id === state.member.ID),
			),
		)
		.sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));
	const local = members.find(({ id }) => id === response.header.member_id);
	const leader = members.find(({ id }) => id === local?.status?.leader);
	if (local) detectRestart(local);
	return {
		members,
		local,
		leader,
		isFromInit: Boolean(local?.hasCa),
		role: parseRole(local?.standby),
		archive: leader?.archive ?? members.find(({ archive }) => archive)?.archive,
		alarms: response.alarms ?? [],
		findings: response.findings ?? [],
		revision: Number(response.header.revision ?? 0),
	};
}

// Pages keep what they have loaded while its revision is the same, and resume their watch. A member that has restarted
// may have been restored from a backup, and the same revision then stands for other changes.
function detectRestart({ instanceId }) {
	if (instanceIds.size && !instanceIds.has(instanceId)) distrustPreviousValues();
	instanceIds.add(instanceId);
}

const parseMember = ({ member, status, rusd_version: version, report = {} }, previous) => ({
	id: member.ID,
	name: member.name || formatMemberId(member.ID),
	hasStarted: Boolean(member.name),
	clientUrls: member.clientURLs ?? [],
	peerUrls: member.peerURLs ?? [],
	isLearner: Boolean(member.isLearner),
	isReadReplica: Boolean(member.isReadReplica),
	version,
	hasCa: Boolean(report.extensions?.includes('pki')),
	instanceId: report.instance_id,
	archive: report.archive,
	standby: report.standby,
	remediations: report.remediations ?? [],
	elections: report.elections ?? [],
	disconnected: report.disconnected_seconds ?? {},
	process: parseProcess(report, previous?.process),
	status: status && parseStatus(status), // absent if the member is unreachable
});

const parseStatus = (status) => ({
	version: status.version,
	leader: status.leader,
	size: Number(status.dbSize ?? 0),
	used: Number(status.dbSizeInUse ?? 0),
	quota: Number(status.dbSizeQuota ?? 0),
	commit: Number(status.raftIndex ?? 0),
	applied: Number(status.raftAppliedIndex ?? 0),
	term: Number(status.raftTerm ?? 0),
});

// The event loop's load is its CPU time since the `previous` poll, or else since the member started.
function parseProcess(report, previous) {
	const { uptime_seconds: uptime = 0, loop_cpu_seconds: cpu = 0 } = report;
	const since = previous?.uptime < uptime && previous.cpu <= cpu ? previous : { uptime: 0, cpu: 0 };
	return {
		uptime,
		cpu,
		load: Math.min(1, (cpu - since.cpu) / (uptime - since.uptime || 1)),
		memory: Number(report.memory_bytes ?? 0),
		memoryLimit: Number(report.memory_limit_bytes ?? 0),
	};
}

export const findMember = (id, { members } = cluster()) => members.find((member) => member.id === id);
export const memberName = (id) => findMember(id)?.name ?? 'a removed member';
export const applyLag = ({ status }) => Math.max(...cluster().members.map((each) => each.status?.commit ?? 0)) - status.applied;
export const isNearQuota = ({ status }) => status?.quota > 0 && status.size > 0.8 * status.quota;

// A learner rejects most requests until it is promoted.
export const awaitsPromotion = (member) => Boolean(member?.isLearner && !member.isReadReplica);

// Returns how many more of the voters that this member reaches may fail before quorum is lost. It may be negative.
export function failureTolerance(members = cluster().members) {
	const voters = members.filter(({ isLearner }) => !isLearner);
	return voters.filter(({ status }) => status).length - Math.floor(voters.length / 2) - 1;
}

// Reports whether this member cannot serve for lack of a leader. A leader needs a moment to notice that it has lost
// quorum, so it counts only while quorum is reachable, or while it is another member, which may reach more than this one.
export function hasNoLeader() {
	if (!status.value || status.error) return false;
	const { leader, local } = cluster();
	return !leader || (failureTolerance() < 0 && (leader === local || !leader.status));
}

// Fails a load at once while this member is unreachable or has no leader. Its request would time out, and occupy a
// connection until then.
export function requireLeader(subject) {
	if (status.error?.code === UNREACHABLE) throw status.error;
	if (hasNoLeader()) throw new ApiError(`${subject} cannot be listed until the cluster has a leader`, UNAVAILABLE);
}
