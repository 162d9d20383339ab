// Lists the cluster's problems. They are the member's findings, so the advice is that of `rusd doctor`.

import { UNREACHABLE } from '../api.js';
import { formatDuration } from '../format.js';
import { cluster, status } from '../status.js';
import { quotas } from './quotas.js';

// By the ID of a finding, the name of the buttons that the Cluster page offers.
const BUTTONS = {
	'quorum-lost': 'other-consoles',
	'member-unstarted': 'start',
	'space-quota': 'low-space',
	'nospace-alarm': 'no-space',
	'local-nospace-alarm': 'low-space',
	'corrupt-alarm': 'disarm',
};

const plain = (text) => text.replaceAll('`', '');
const capitalize = (text) => text.replace(/^./, (first) => first.toUpperCase());

// Returns the problems, most severe first. A problem's `level` is 'bad' or 'warn', `remedy` names its buttons, and `member`
// is the member that those concern.
export function listProblems() {
	if (status.error) return [statusProblem(status.error)];
	const findings = [...cluster().findings, ...(quotas.value?.findings ?? [])];
	// A problem that several members share is listed once, unless each needs its own buttons.
	const groups = new Map();
	for (const each of findings) {
		const key = JSON.stringify([each.message, each.remedy, BUTTONS[each.id] && each.member]);
		groups.set(key, [...(groups.get(key) ?? []), each]);
	}
	return [...groups.values()].map(toProblem).sort((a, b) => a.level.localeCompare(b.level));
}

// Returns the problem that says why there is no leader, if the member has found one.
export const leaderProblem = () => listProblems().find(({ id }) => id === 'quorum-lost' || id === 'no-leader');

const lacksButtons = ({ id, commands }, member) =>
	(id === 'corrupt-alarm' && !commands) || // it is unknown which copy is right, so the remedy does not disarm the alarm
	(id === 'member-unstarted' && member?.isReadReplica) ||
	(id === 'space-quota' && cluster().alarms.some(({ memberID }) => memberID === member?.id)); // the alarm has them

function toProblem(findings) {
	const [{ id, severity, message, remedy }] = findings;
	const names = findings.map(({ member }) => member).filter(Boolean);
	const member = cluster().members.find(({ name }) => name === names[0]);
	return {
		id,
		level: severity === 'warning' ? 'warn' : 'bad',
		text: `${names.length ? `${names.join(', ')}: ${plain(message)}` : capitalize(plain(message))}.`,
		advice: `${plain(remedy)}.`,
		remedy: !lacksButtons(findings[0], member) && BUTTONS[id],
		member,
	};
}

const statusProblem = ({ code, message, sentence }) => ({
	level: 'bad',
	text: code === UNREACHABLE ? sentence : `The status request failed: ${message}.`,
	advice: status.value
		? `Showing the status of ${formatDuration((Date.now() - status.loadedAt) / 1000)} ago, and retrying. The other members also serve the console.`
		: 'Retrying.',
	remedy: 'other-consoles',
});

// Formats the recovery point objective (RPO): the age of the newest restorable point.
export const formatRecoveryPoint = ({ recovery_point_age_ms: age }) =>
	age === undefined ? 'none' : `${formatDuration(age / 1000)} old`;
