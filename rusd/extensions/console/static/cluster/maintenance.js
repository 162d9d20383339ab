// The maintenance actions: compaction, defragmentation, alarms and snapshots.

import { ApiError, call, FAILED_PRECONDITION, ifRefused, stream, UNREACHABLE } from '../api.js';
import { toUint8Array } from '../bytes.js';
import { confirm, Conflict } from '../confirm.js';
import { renderField } from '../dialog.js';
import { formatBytes, formatCount, now } from '../format.js';
import { fetchHistory } from '../kv.js';
import { isFence } from '../standby.js';
import { cluster, fetchCluster, findMember, memberName } from '../status.js';
import { download, paragraph, warning } from '../widgets.js';
import { referTo } from './elsewhere.js';

const RETENTIONS = [
	[86400, 'the last day'],
	[3600, 'the last hour'],
	[600, 'the last ten minutes'],
	[0, 'the current revision only'],
];

// Returns the latest revision that is at least `seconds` old, or 0 if the member knows of none.
async function revisionBefore(seconds) {
	const point = seconds ? { time: Math.floor(now()) - seconds } : {};
	return Number((await call('insight/revisionat', point).catch(ifRefused({}))).revision ?? 0);
}

// Lists the retentions that discard anything, the longest first.
async function planCompaction() {
	const { compactRevision } = await fetchHistory('\0', { limit: 1, keys_only: true });
	const revisions = await Promise.all(RETENTIONS.map(([seconds]) => revisionBefore(seconds)));
	const choices = RETENTIONS.map(([, text], index) => ({ text, revision: revisions[index] }));
	return { compactRevision, choices: choices.filter(({ revision }) => revision > Math.max(1, compactRevision)) };
}

const chosen = ({ choices }, { kept }) => choices.find(({ text }) => text === kept) ?? choices[0];

export const compact = () =>
	confirm({
		title: 'Compact the history?',
		label: (plan, values) => `Compact up to revision ${formatCount(chosen(plan, values).revision)}`,
		isDangerous: true,
		read: planCompaction,
		facts: ({ compactRevision }) => [`compacted up to revision ${compactRevision}`],
		refusal: ({ choices }) => !choices.length && 'There is nothing to compact.',
		view: (plan, values) => [
			paragraph(
				'Current values are not affected. Older revisions and deleted keys are permanently removed from the database. ',
				'Watches that are behind the compaction revision are canceled.',
			),
			renderField(values, {
				name: 'kept',
				label: 'History to keep',
				value: chosen(plan, values).text,
				options: plan.choices.map(({ text }) => [text, text]),
			}),
		],
		apply: (plan, values) => call('kv/compaction', { revision: chosen(plan, values).revision }).then(() => 'History compacted.'),
	});

export function defragment(member) {
	const title = `Defragment ${member.name}?`;
	if (member.id !== cluster().local.id) return referTo(member, title, 'defrag');
	confirm({
		title,
		label: 'Defragment',
		view: () => paragraph('This takes seconds to minutes. The member keeps serving requests, with slightly higher latency.'),
		apply: () => call('maintenance/defragment', {}, { timeoutMs: 3600000 }).then(() => `Defragmented ${member.name}.`),
	});
}

// A standby's fence is never disarmed, because that could leave two primaries.
const ordinaryAlarms = ({ alarms }) => alarms.filter((each) => !isFence(each));
const describeAlarm = ({ alarm, memberID }) => `${alarm} on ${memberName(memberID)}`;

function renderAlarm(alarm, state) {
	const { size, quota } = findMember(alarm.memberID, state)?.status ?? {};
	return alarm.alarm === 'NOSPACE' && size >= quota
		? warning(`${describeAlarm(alarm)}: its database is still above the quota, so the next put raises the alarm again.`)
		: paragraph(describeAlarm(alarm));
}

export const disarmAlarms = () =>
	confirm({
		title: 'Disarm these alarms?',
		label: 'Disarm',
		shown: cluster(),
		read: fetchCluster,
		facts: (state) => ordinaryAlarms(state).map(describeAlarm).sort(),
		refusal: (state) => !ordinaryAlarms(state).length && 'There is no alarm to disarm.',
		view: (state) => [
			ordinaryAlarms(state).map((alarm) => renderAlarm(alarm, state)),
			paragraph(state.alarms.some(isFence) && 'The standby’s fence stays in place. ', 'An alarm returns if its cause persists.'),
		],
		apply: async (state) => {
			for (const { memberID, alarm } of ordinaryAlarms(state))
				await call('maintenance/alarm', { action: 'DEACTIVATE', memberID, alarm });
			return 'Alarms disarmed.';
		},
	});

async function fetchSnapshot(setProgress, mayBeStale) {
	const headers = mayBeStale ? { 'Grpc-Metadata-Rusd-Consistency': 'serializable' } : {};
	const chunks = [];
	let received = 0;
	let remaining = 1;
	for await (const response of stream('maintenance/snapshot', [{}], undefined, headers)) {
		chunks.push(toUint8Array(atob(response.blob ?? '')));
		received += chunks.at(-1).length;
		remaining = Number(response.remaining_bytes ?? 0);
		setProgress(`${Math.floor((100 * received) / (received + remaining))}%`);
	}
	if (remaining) throw new ApiError('the snapshot is incomplete', UNREACHABLE);
	return new Blob(chunks);
}

const STALE_TEXT = 'The member could not confirm that it has all acknowledged writes, so the snapshot may lack some.';

// If the member rejects the request because it may lack writes, the dialog offers a stale copy instead.
export function saveSnapshot({ name, status }) {
	let wasRejected = false;
	return confirm({
		title: 'Save a snapshot?',
		label: (mayBeStale) => (mayBeStale ? 'Save a possibly stale copy' : 'Save'),
		read: async () => wasRejected,
		facts: (mayBeStale) => [mayBeStale ? STALE_TEXT : 'The snapshot has all acknowledged writes.'],
		view: (mayBeStale) => [
			paragraph(
				`Downloads all keys, leases, users and roles from ${name}, whose database holds ${formatBytes(status.used)}. `,
				'The file contains every value, so store it securely.',
			),
			mayBeStale && warning(STALE_TEXT),
		],
		apply: async (mayBeStale, _values, setProgress) => {
			const file = await fetchSnapshot(setProgress, mayBeStale).catch((error) => {
				if (mayBeStale || error.code !== FAILED_PRECONDITION) throw error;
				wasRejected = true;
				throw new Conflict();
			});
			download(`rusd-${new Date().toISOString().slice(0, 16).replace(':', '')}.db`, file);
			return 'Snapshot downloaded.';
		},
	});
}
