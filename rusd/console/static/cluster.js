// The Cluster page: what is wrong, the members, and what can be done for them.

import { call, DENIED, Failure, logIn, stream } from './api.js';
import { linkTo, visit } from './login-handoff.js';
import { ask, note } from './dialogs.js';
import { h, show } from './dom.js';
import { ago, count, hex, many, now, size } from './format.js';
import { beat, consoleOf, follow, named, newest, pulse, recoveryPoint, spare, troubles } from './status.js';
import { learn, rights } from './permissions.js';

export function mount(page, signal) {
  const draw = () =>
    signal.aborted || show(page, ...(pulse.at ? content() : [h('p', { class: 'waiting' }, 'Asking the member…')]));
  follow(draw, signal);
  draw();
  learn().then(draw, () => {});
}

function content() {
  const { members, failure } = pulse,
    found = troubles();
  return [
    h('h1', { class: 'headline' }, headline(found)),
    found.length > 0 && h('ul', { class: 'troubles' }, found.map(trouble)),
    members.length > 0 &&
      h(
        'section',
        { class: failure ? 'stale' : '' },
        h('div', { class: 'scroll', role: 'region', 'aria-label': 'Members', tabindex: 0 }, table(members)),
      ),
    members.length > 0 && h('section', { class: failure ? 'stale' : '' }, figures()),
    members.some(({ acts }) => acts.length) && deeds(members),
    members.length > 0 && !failure && rights.all && h('section', {}, h('h2', {}, 'Maintenance'), care()),
  ];
}

// What the members have done against trouble, the latest first.
function deeds(members) {
  const done = members.flatMap(({ name, acts }) => acts.map((act) => ({ ...act, name })));
  return h(
    'section',
    {},
    h('h2', {}, 'Done without you'),
    h(
      'ul',
      { class: 'deeds' },
      done
        .sort((one, other) => other.time - one.time)
        .slice(0, 10)
        .map(({ time, name, text }) =>
          h('li', {}, h('strong', {}, name), ` ${text}`, h('small', {}, ago(time))),
        ),
    ),
  );
}

function headline(found) {
  const { members, leader, failure } = pulse;
  if (failure) return 'No answer';
  if (leader === '0') return 'There is no leader';
  if (found.some(({ level }) => level === 'bad')) return 'This cluster needs help';
  const up = members.filter(({ status }) => status).length;
  if (members.length === 1) return `${named(leader)} is up, alone`;
  return up === members.length
    ? `All ${up} members are up, ${named(leader)} leads`
    : `${up} of ${members.length} members are up, ${named(leader)} leads`;
}

const trouble = ({ level, text, advice, action }) =>
  h(
    'li',
    { class: level },
    h('p', {}, h('strong', {}, text), ' ', advice),
    action === 'elsewhere' &&
      pulse.members.filter(({ id }) => id !== pulse.self).map((member) => linkTo(member, `Open ${member.name}`)),
    action === 'login' && h('button', { onclick: () => logIn().then(beat) }, 'Log in'),
    rights.all &&
      action === 'space' && [
        h('button', { onclick: compact }, 'Compact'),
        h('button', { onclick: defragment }, 'Give space back'),
      ],
    rights.all &&
      (action === 'disarm' || (action === 'space' && pulse.alarms.length > 0)) &&
      h('button', { onclick: disarm }, 'Clear the alarm'),
  );

function table(members) {
  const end = newest(),
    reach = Math.max(100, ...members.map(({ status }) => (status ? end - status.applied : 0))) * 1.25;
  return h(
    'table',
    { class: 'members' },
    h(
      'thead',
      {},
      h(
        'tr',
        {},
        ['Member', 'Role', 'Log applied', 'Database', 'Version', ''].map((title, place) =>
          h(
            'th',
            { scope: 'col', class: place === 5 ? 'acts' : '' },
            title || h('span', { class: 'unseen' }, 'Actions'),
          ),
        ),
      ),
    ),
    h(
      'tbody',
      {},
      members.map((member) => row(member, end, reach)),
    ),
  );
}

function row(member, end, reach) {
  const { id, name, status, learner, urls } = member;
  const leads = id === pulse.leader && Boolean(status),
    behind = status ? end - status.applied : 0;
  return h(
    'tr',
    { class: status ? '' : 'down' },
    h(
      'th',
      { scope: 'row' },
      name,
      id === pulse.self && h('span', { class: 'tag' }, 'this one'),
      h('small', {}, urls[0]?.replace(/^https?:\/\//, '') ?? hex(id)),
    ),
    h(
      'td',
      {},
      h(
        'span',
        { class: `role ${leads ? 'leads' : ''}` },
        !status ? 'no answer' : leads ? 'leader' : learner ? 'learner' : 'follower',
      ),
    ),
    h(
      'td',
      {},
      status ? ruler(behind, reach) : null,
      h('small', {}, !status ? '' : behind > 0 ? `${count(behind)} behind` : `${count(status.applied)}`),
    ),
    h(
      'td',
      {},
      status && [
        gauge(status.size, status.quota),
        h('small', {}, status.quota > 0 ? `${size(status.size)} of ${size(status.quota)}` : size(status.size)),
      ],
    ),
    h(
      'td',
      { class: 'data' },
      member.version && `rusd ${member.version}`,
      status && h('small', {}, `etcd ${status.version}`),
    ),
    !pulse.failure &&
      h(
        'td',
        { class: 'acts' },
        rights.all &&
          status &&
          !leads &&
          !learner &&
          pulse.leader !== '0' &&
          h('button', { class: 'quiet', onclick: () => lead(member) }, 'Make leader'),
        rights.all &&
          status &&
          learner &&
          h('button', { class: 'quiet', onclick: () => promote(member) }, 'Make voter'),
        id !== pulse.self && status && linkTo(member, 'Console', 'quiet'),
        rights.all &&
          members().length > 1 &&
          !status &&
          h('button', { class: 'quiet risky', onclick: () => remove(member) }, 'Remove'),
      ),
  );
}
const members = () => pulse.members;

// The end of the log as a scale, and the member's place on it: to the right is the newest entry.
function ruler(behind, reach) {
  const ticks = Array.from({ length: 21 }, (_, place) => `M${place * 6 + 0.5} ${place % 5 ? 7 : 4}V11`).join('');
  const at = 120.5 - Math.min(120, (120 * behind) / reach);
  return h(
    'svg',
    { class: 'ruler', width: 124, height: 14, viewBox: '0 0 124 14', 'aria-hidden': 'true' },
    h('path', { class: 'scale', d: ticks }),
    h('path', { class: 'needle', style: { transform: `translateX(${at.toFixed(1)}px)` }, d: 'M0 1V13' }),
  );
}

function gauge(value, most) {
  const part = most > 0 ? Math.min(1, value / most) : 0;
  return h(
    'svg',
    { class: `gauge ${part > 0.8 ? 'high' : ''}`, width: 92, height: 14, viewBox: '0 0 92 14', 'aria-hidden': 'true' },
    h('rect', { class: 'track', x: 0, y: 5, width: 92, height: 4, rx: 2 }),
    h('rect', { class: 'fill', x: 0, y: 5, width: Math.max(2, 92 * part).toFixed(1), height: 4, rx: 2 }),
  );
}

function figures() {
  const own = members().find(({ id }) => id === pulse.self)?.status ?? {};
  return h(
    'dl',
    { class: 'figures' },
    [
      ['Revision', count(pulse.revision)],
      ['Term', count(own.term)],
      ['Log index', count(own.commit)],
      ['Database', size(own.size)],
      ['In use', size(own.used)],
      ['Tolerates', spare() > 0 ? many(spare(), 'failure') : 'no failure'],
      ...(pulse.archive ? [['Recovery point', recoveryPoint(pulse.archive)]] : []),
    ].map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value))),
  );
}

const care = () =>
  h(
    'ul',
    { class: 'care' },
    [
      ['Save a backup', 'A file in etcd’s format, which etcdutl and rusd snapshot restore take.', backup],
      ['Compact the history', 'Forgets what keys were before the last day or hour. Keys stay as they are.', compact],
      ['Give space back', 'Rewrites the database’s files on this member without what was deleted.', defragment],
      ['Add a member', 'As a learner first, which copies the data before it votes.', add],
    ].map(([title, text, act]) => h('li', {}, h('button', { onclick: act }, title), h('span', {}, text))),
  );

async function done(asked, text) {
  if (await asked) note(text);
  beat();
}

const lead = (member) =>
  pulse.self === pulse.leader
    ? handOver(member)
    : ask({
        title: `Make ${member.name} the leader?`,
        text: `Only the leader can hand over, and that is ${named(pulse.leader)}: do this in its console.`,
        yes: `Open the console of ${named(pulse.leader)}`,
        act: async () => visit(consoleOf(members().find(({ id }) => id === pulse.leader))),
      });

const handOver = (member) =>
  done(
    ask({
      title: `Make ${member.name} the leader?`,
      text: `${named(pulse.leader)} hands over to it. Requests wait for some milliseconds meanwhile; none is lost.`,
      yes: 'Make it the leader',
      act: () => call('maintenance/transfer-leadership', { targetID: member.id }),
    }),
    `${member.name} leads.`,
  );

const promote = (member) =>
  done(
    ask({
      title: `Make ${member.name} a voter?`,
      text: 'It then counts for majorities. This is refused while it is still copying data.',
      yes: 'Make it a voter',
      act: () => call('cluster/member/promote', { ID: member.id }),
    }),
    `${member.name} votes.`,
  );

const remove = (member) =>
  done(
    ask({
      title: `Remove ${member.name} from the cluster?`,
      danger: true,
      text: `It can never come back with its present data: to have it again, delete its data, and add it anew. ${many(members().length - 1, 'member')} ${members().length === 2 ? 'remains' : 'remain'}.`,
      yes: `Remove ${member.name}`,
      act: () => call('cluster/member/remove', { ID: member.id }),
    }),
    `${member.name} is removed.`,
  );

const add = () =>
  done(
    ask({
      title: 'Add a member',
      text: 'Then start it there with --initial-cluster-state=existing, and make it a voter when it has the data.',
      fields: [
        { name: 'url', label: 'Its peer URL', type: 'url', required: true, placeholder: 'http://10.0.0.14:2380' },
      ],
      yes: 'Add as learner',
      act: ({ url }) => call('cluster/member/add', { peerURLs: [url], isLearner: true }),
    }),
    'The member is added. It can be started now.',
  );

const disarm = () =>
  done(
    ask({
      title: 'Clear the alarm?',
      yes: 'Clear',
      text: 'All members take changes again. If the cause is still there, the alarm comes back.',
      act: async () => {
        for (const { memberID, alarm } of pulse.alarms)
          await call('maintenance/alarm', { action: 'DEACTIVATE', memberID, alarm });
      },
    }),
    'The alarm is cleared.',
  );

const DAY = 86400,
  KEPT = [
    [DAY, 'the last day'],
    [3600, 'the last hour'],
    [600, 'the last ten minutes'],
    [0, 'nothing but the present'],
  ];

// The latest revision that was made before the last `seconds`; null if all are newer, as far as the member knows.
async function revisionBefore(seconds) {
  if (!seconds) return pulse.revision;
  const time = String(Math.floor(now()) - seconds);
  return call('insight/revisionat', { time }).then(
    ({ revision }) => Number(revision),
    () => null,
  );
}

// By default the history of a day stays, or less where there is no more.
async function compact() {
  const [{ compact_revision: before = 1 }, ...until] = await Promise.all([
    call('insight/history', { key: btoa('\0'), limit: 1 }).catch(() => ({})),
    ...KEPT.map(([seconds]) => revisionBefore(seconds)),
  ]);
  const frees = until.map((revision) => revision > Number(before));
  const options = KEPT.map(([, text], place) => [
    String(place),
    frees[place] ? `${text}: compact up to revision ${count(until[place])}` : `${text}: nothing is older`,
  ]);
  const sensible = frees.indexOf(true) < KEPT.length - 1 ? frees.indexOf(true) : -1;
  return done(
    ask({
      title: 'Compact the history?',
      danger: true,
      text: 'Keys stay as they are. What they were before is lost for good: it can no longer be looked at, compared or put back, nor can deleted keys. Watchers that are behind must start anew.',
      fields: [{ name: 'kept', label: 'Keep the history of', options, value: String(sensible < 0 ? 1 : sensible) }],
      yes: 'Compact',
      act: ({ kept }) => {
        if (!frees[kept]) throw new Error('There is no older history: choose to keep less.');
        return call('kv/compaction', { revision: until[kept] });
      },
    }),
    'The history is compacted.',
  );
}

const defragment = () =>
  done(
    ask({
      title: `Give space back on ${named(pulse.self)}?`,
      text: 'Rewrites this member’s database without what was deleted. It goes on serving, a little slower, for seconds or minutes.',
      yes: 'Rewrite',
      act: () => call('maintenance/defragment', {}, AbortSignal.timeout(600000)),
    }),
    'The space is given back.',
  );

function backup() {
  const own = members().find(({ id }) => id === pulse.self)?.status;
  return done(
    ask({
      title: 'Save a backup?',
      text: `All keys, leases, users and roles as they are now, from ${named(pulse.self)}: up to ${size(own?.used)}. Keep the file as safe as the cluster: it has every value.`,
      yes: 'Save',
      act: async (_, progress) => {
        const parts = [];
        let got = 0;
        for await (const { blob, remaining_bytes: rest } of stream('maintenance/snapshot', {})) {
          parts.push(Uint8Array.from(atob(blob ?? ''), (character) => character.charCodeAt(0)));
          got += parts.at(-1).length;
          progress(`${Math.floor((100 * got) / (got + Number(rest ?? 0)))} %`);
        }
        if (!got) throw new Failure('the member sent nothing', DENIED);
        const url = URL.createObjectURL(new Blob(parts));
        h('a', { href: url, download: `rusd-${new Date().toISOString().slice(0, 16).replace(':', '')}.db` }).click();
        setTimeout(() => URL.revokeObjectURL(url), 60000);
      },
    }),
    'The backup is in your downloads.',
  );
}
