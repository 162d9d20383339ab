// The cluster's state, asked for every second or two while the page is seen, and what is wrong with it in words.

import { call, Failure, UNREACHABLE, wantsLogin } from './api.js';
import { count, many, size, span } from './format.js';

export const pulse = { archive: null, members: [], alarms: [], step: '', revision: 0, self: '0', leader: '0', failure: null, at: 0, seen: 0 };
const listeners = new Set();
let timer = 0;

export function follow(listener, signal) {
  listeners.add(listener);
  signal.addEventListener('abort', () => listeners.delete(listener));
}

// The leader's report about the archive, or else any member's copy of it.
const archiveOf = (members, leader) =>
  (members.find(({ id, archive }) => archive && id === leader) ?? members.find(({ archive }) => archive))?.archive;

// The recovery point objective: the age of the archive's newest restorable point.
export const recoveryPoint = ({ recovery_point_age_ms: age }) =>
  age === undefined ? 'none' : `${span(Math.round(Number(age) / 1000))} old`;

export async function beat() {
  clearTimeout(timer);
  try {
    const answer = await call('overview/members', {}, AbortSignal.timeout(4000));
    const members = (answer.members ?? [])
      .map(({ member, status, error, rusd_version: version, report = {} }) => ({
        id: member.ID,
        name: member.name || '(not started)',
        started: Boolean(member.name),
        urls: member.clientURLs ?? [],
        peers: member.peerURLs ?? [],
        learner: Boolean(member.isLearner),
        error: error ?? '',
        version: version ?? '',
        findings: report.findings ?? [],
        archive: report.archive,
        acts: (report.acts ?? []).map(({ time, text }) => ({ time: Number(time), text })),
        status: status && numbers(status),
      }))
      .sort((one, other) => one.name.localeCompare(other.name, 'en', { numeric: true }));
    const self = answer.header.member_id;
    const own = members.find(({ id }) => id === self)?.status;
    Object.assign(pulse, {
      archive: archiveOf(members, own?.leader),
      members,
      self,
      alarms: answer.alarms ?? [],
      step: answer.next_step ?? '',
      leader: own?.leader ?? '0',
      revision: Number(answer.header.revision ?? 0),
      failure: null,
      at: Date.now(),
      seen: Date.now(),
    });
  } catch (error) {
    pulse.failure = error instanceof Failure ? error : new Failure(error.message, UNREACHABLE);
    pulse.at = Date.now();
  }
  for (const listener of [...listeners]) listener();
  if (!document.hidden) timer = setTimeout(beat, pulse.failure ? 1000 : 1500);
}
document.addEventListener('visibilitychange', () => {
  if (!document.hidden && pulse.at) beat();
});

const numbers = (status) => ({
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

export const named = (id) => pulse.members.find((member) => member.id === id)?.name ?? 'a removed member';
export const consoleOf = (member) => (member.urls[0] ? `${member.urls[0]}/console` : null);
export const newest = () => Math.max(0, ...pulse.members.map(({ status }) => status?.commit ?? 0));

// What needs attention, the worst first: {level: 'bad' | 'warn', text, advice, action}.
// `action` names something that the Cluster page can do about it.
export function troubles() {
  const { members, alarms, failure } = pulse;
  if (failure) {
    return [
      {
        level: 'bad',
        text:
          failure.code === UNREACHABLE
            ? 'This member does not answer.'
            : wantsLogin(failure)
              ? 'Not logged in.'
              : `This member answers: ${failure.message}.`,
        advice: wantsLogin(failure)
          ? 'This cluster asks for a name and a password.'
          : pulse.seen
            ? 'The page tries again each second, and shows what it saw last. The other members have a console too.'
            : 'The page tries again each second.',
        action: wantsLogin(failure) ? 'login' : 'elsewhere',
      },
    ];
  }
  const found = [];
  const voters = members.filter(({ learner }) => !learner);
  const quorum = Math.floor(voters.length / 2) + 1;
  const up = voters.filter(({ status }) => status);
  const down = members.filter(({ status, started }) => !status && started);
  const names = (list) => list.map(({ name }) => name).join(' and ');
  if (pulse.leader === '0') {
    found.push({
      level: 'bad',
      text: 'There is no leader: nothing can be written.',
      advice:
        up.length < quorum
          ? `${many(quorum, 'member')} of ${voters.length} must be up to elect one, and ${up.length === 1 ? '1 is' : `${up.length} are`}. Start ${names(down) || 'the others'}.`
          : 'Members elect one within a second or two. If this stays, their logs say why.',
    });
  }
  for (const member of down) {
    const left = spare();
    found.push({
      level: 'warn',
      text: `${member.name} does not answer.`,
      advice:
        pulse.leader === '0'
          ? 'Start it, or see its log for why it ended.'
          : `The cluster works without it${member.learner ? '' : left > 0 ? `, and can lose ${left} more` : ', but stops if another member fails'}. Start it again; it catches up by itself.`,
    });
  }
  for (const member of members.filter(({ started }) => !started)) {
    found.push({
      level: 'warn',
      text: `A member that was added has not started yet.`,
      advice: `It belongs at ${member.peers.join(', ')}: start it with --initial-cluster-state=existing.`,
    });
  }
  if (pulse.step && !down.length) {
    found.push({ level: 'warn', text: 'An upgrade is under way.', advice: pulse.step.replaceAll('`', '') });
  }
  if (pulse.archive?.failure) {
    found.push({
      level: 'bad',
      text: `Archiving is failing: ${pulse.archive.failure.replaceAll('`', '')}.`,
      advice: `Newest restorable point: ${recoveryPoint(pulse.archive)}. Run rusd archive status, and check the leader's log.`,
    });
  }
  const findings = members.flatMap((member) => member.findings);
  const conflict = findings.some(({ check }) => check === 'history');
  for (const alarm of alarms) {
    const name = named(alarm.memberID);
    if (alarm.alarm === 'NOSPACE') {
      found.push({
        level: 'bad',
        text: `The database of ${name} has reached its quota: puts are refused on all members.`,
        advice:
          'Delete keys that are not needed, or compact the history. Then give the space back, and clear the alarm.',
        action: 'space',
      });
    } else if (alarm.alarm === 'CORRUPT' && !conflict) {
      // A member with a conflicting history raises this alarm too, and its data must be kept.
      found.push({
        level: 'bad',
        text: `The data of ${name} differs from that of the other members.`,
        advice: 'Changes are refused. Remove this member, move its data elsewhere, and add it again; then clear the alarm.',
        action: 'disarm',
      });
    }
  }
  // The quota has its own entry below, which also covers a history that is never compacted.
  const shown = findings.filter(({ check }) => check !== 'quota' && check !== 'compaction');
  for (const [message, { severity, remedy }] of new Map(shown.map((each) => [each.message, each]))) {
    const affected = new Set(shown.filter((each) => each.message === message).map(({ member }) => member));
    found.push({
      level: severity === 'warning' ? 'warn' : 'bad',
      text: `${[...affected].join(', ')}: ${message}.`,
      advice: `${remedy.replaceAll('`', '')}.`,
    });
  }
  for (const { name, status, id } of members.filter((member) => member.status)) {
    if (status.quota > 0 && status.size > 0.8 * status.quota && !alarms.some((alarm) => alarm.memberID === id)) {
      found.push({
        level: 'warn',
        text: `The database of ${name} is at ${Math.round((100 * status.size) / status.quota)} % of its quota.`,
        advice: `At ${size(status.quota)} puts are refused. Compact the history, or raise --quota-backend-bytes.`,
        action: 'space',
      });
    }
    const behind = newest() - status.applied;
    if (behind > 5000) {
      found.push({
        level: 'warn',
        text: `${name} is ${count(behind)} entries behind.`,
        advice: 'It catches up if its disk and network are quick enough.',
      });
    }
    for (const error of status.errors.filter((text) => !/no leader|alarm:/.test(text))) {
      found.push({
        level: 'bad',
        text: `${name} reports: ${error.replace(/^etcdserver: /, '')}.`,
        advice: 'Its log has more.',
      });
    }
  }
  return found.sort((one, other) => (one.level > other.level) - (one.level < other.level));
}

// How many more voters may fail before the cluster stops.
export function spare() {
  const voters = pulse.members.filter(({ learner }) => !learner);
  return voters.filter(({ status }) => status).length - Math.floor(voters.length / 2) - 1;
}
