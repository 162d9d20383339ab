// The Load page: the last hour of all members, or of one, as plots; what is asked of this one now; what uses the space.

import { call, recent } from './api.js';
import { h, show } from './dom.js';
import { count, keyText, size, span, toAddress } from './format.js';
import { follow, named, pulse } from './status.js';

const HEIGHT = 84;
const seconds = (value) =>
  value >= 1
    ? `${value.toFixed(1)} s`
    : value >= 0.001
      ? `${(1000 * value).toFixed(value < 0.01 ? 1 : 0)} ms`
      : `${Math.round(1e6 * value)} µs`;
const rate = (value) => (value >= 100 ? count(Math.round(value)) : value.toFixed(value >= 10 || value === 0 ? 0 : 1));
// Of several members, each has one line: the sum of `all`, or the first of `lines`.
const PLOTS = [
  {
    title: 'Requests a second',
    lines: [
      ['reads', 'reads'],
      ['puts', 'puts'],
      ['deletes', 'deletes'],
    ],
    all: ['reads', 'puts', 'deletes'],
    write: rate,
  },
  {
    title: 'Syncs of the log',
    within: true,
    lines: [
      ['sync_99', '99 % within'],
      ['sync_mean', 'average'],
    ],
    write: seconds,
  },
  {
    title: 'Requests wait for the event loop',
    within: true,
    lines: [
      ['lag_99', '99 % within'],
      ['lag_mean', 'average'],
    ],
    write: seconds,
  },
  { title: 'Events to watchers a second', lines: [['events', 'events']], write: rate },
  { title: 'Watchers', lines: [['watchers', 'open']], write: count },
  { title: 'Keys', lines: [['keys', 'live']], write: count },
  {
    title: 'Database',
    lines: [
      ['size', 'on disk'],
      ['used', 'in use'],
    ],
    write: size,
  },
  {
    title: 'Bytes over gRPC a second',
    lines: [
      ['sent', 'sent'],
      ['received', 'received'],
    ],
    all: ['sent', 'received'],
    write: size,
  },
];

// Parts of a whole side by side: [[class, share], …].
function bar(parts) {
  let at = 0;
  return h(
    'svg',
    { class: 'bar', viewBox: '0 0 100 8', preserveAspectRatio: 'none', 'aria-hidden': 'true' },
    parts.map(([name, share]) => {
      const x = at;
      at += 100 * share;
      return h('rect', { class: name, x: x.toFixed(2), width: (100 * share).toFixed(2), height: 8 });
    }),
  );
}

// Times of the clock for an axis, a few of them: [[part of the width, text], …].
function clock(end, seconds) {
  const step = [60, 300, 900].find((each) => seconds / each < 6) ?? 3600,
    times = [];
  for (let time = Math.floor(end / step) * step; time > end - seconds; time -= step)
    times.push([
      1 - (end - time) / seconds,
      new Date(1000 * time).toLocaleTimeString([], { hour: '2-digit', minute: '2-digit' }),
    ]);
  return times;
}

export function mount(page, signal) {
  const samples = new Map(); // by member; null for one that does not answer
  let asked = '',
    chosen = null, // a member's id, or null for all
    failure = '',
    place = null,
    usage = null,
    top = null,
    inside = '';

  async function load() {
    const ids = pulse.members.map(({ id }) => id);
    asked = known();
    if (pulse.failure) failure = pulse.failure.message;
    else if (ids.length) {
      failure = '';
      await Promise.all(
        ids.map((id) =>
          recent(id).then(
            (answer) => samples.set(id, answer),
            () => samples.set(id, null),
          ),
        ),
      );
    }
    draw();
  }
  const known = () => pulse.members.map(({ id }) => id).join();

  // The member counts requests only while it is asked to: the answer comes when the time is over.
  async function watchTop() {
    while (!signal.aborted) {
      try {
        top = document.hidden
          ? top
          : await call('insight/top', { grouping: { depth: 2, limit: 12 }, milliseconds: 2000 }, signal);
      } catch {
        /* a user who may not read all keys may not see this */
      }
      draw();
      await new Promise((resolve) => {
        setTimeout(resolve, top && !document.hidden ? 100 : 5000);
      });
    }
  }

  async function measure(prefix = inside) {
    inside = prefix;
    try {
      const answer = await call('insight/usage', { grouping: { prefix: btoa(prefix), limit: 30 } });
      if (prefix === inside) usage = answer;
    } catch {
      /* as above */
    }
    draw();
  }

  const single = () => chosen !== null || pulse.members.length === 1;
  const shown = () =>
    pulse.members.filter(({ id }) => (chosen === null || id === chosen) && samples.get(id)?.series.reads?.length);

  const hover = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    place = Math.max(0, Math.min(1, (event.clientX - box.left) / box.width));
    draw();
  };
  const leave = () => {
    place = null;
    draw();
  };

  // The lines of a plot: [[text, values, number of its colour], …].
  function linesOf({ lines, all }, members) {
    if (single()) return lines.map(([name, text], colour) => [text, samples.get(members[0].id).series[name], colour]);
    return members.map((member) => {
      const { series } = samples.get(member.id),
        [first, ...others] = all ?? [lines[0][0]];
      const values = series[first].map((value, at) => others.reduce((sum, other) => sum + series[other][at], value));
      return [member.name, values, pulse.members.indexOf(member) % 5];
    });
  }

  function plot(kind, members, length, times) {
    const { title, within, write } = kind,
      lines = linesOf(kind, members);
    const most = Math.max(...lines.flatMap(([, values]) => values)),
      each = 1000 / Math.max(1, length - 1);
    const seen = (values) => values.at(place === null ? -1 : Math.round(place * (length - 1)) - length) ?? null,
      up = (value) => (HEIGHT - 3 - ((HEIGHT - 8) * value) / (most || 1)).toFixed(1);
    // The newest samples are on the right; a member that started later has fewer.
    const path = (values) =>
      values
        .map((value, at) => `${at ? 'L' : 'M'}${(1000 - each * (values.length - 1 - at)).toFixed(1)} ${up(value)}`)
        .join('') + (values.length === 1 ? 'h-1000' : '');
    return h(
      'figure',
      {},
      h(
        'figcaption',
        {},
        h('h2', {}, title, within && !single() && ', 99 % within'),
        h('span', { class: 'soft' }, `up to ${write(most)}`),
      ),
      h(
        'svg',
        {
          viewBox: `0 0 1000 ${HEIGHT}`,
          preserveAspectRatio: 'none',
          onpointermove: hover,
          onpointerleave: leave,
          role: 'img',
          'aria-label': `${title}: ${lines.map(([text, values]) => `${text} ${write(values.at(-1))}`).join(', ')} now`,
        },
        h('path', {
          class: 'ground',
          d: `M0 ${HEIGHT - 2.5}H1000M0 5H1000${times.map(([at]) => `M${(1000 * at).toFixed(1)} 5V${HEIGHT}`).join('')}`,
        }),
        single() &&
          lines[0][1].length > 1 &&
          h('path', {
            class: 'area',
            d: `${path(lines[0][1])}V${HEIGHT - 3}H${(1000 - each * (lines[0][1].length - 1)).toFixed(1)}Z`,
          }),
        lines.map(([, values, colour]) => h('path', { class: `line line-${colour}`, d: path(values) })),
        place !== null && h('path', { class: 'cursor', d: `M${(1000 * place).toFixed(1)} 0V${HEIGHT}` }),
      ),
      h(
        'div',
        { class: 'axis', 'aria-hidden': 'true' },
        times.map(([at, text]) =>
          h('span', { style: { left: `clamp(4ch, ${(100 * at).toFixed(2)}%, 100% - 4ch)` } }, text),
        ),
      ),
      h(
        'p',
        { class: 'legend' },
        lines.map(([text, values, colour]) =>
          h(
            'span',
            { class: `line-${colour}` },
            h('b', {}, seen(values) === null ? '–' : write(seen(values))),
            ` ${text}`,
          ),
        ),
      ),
    );
  }

  function draw() {
    if (signal.aborted) return;
    const members = shown(),
      all = members.map(({ id }) => samples.get(id)),
      length = Math.max(0, ...all.map(({ series }) => series.reads.length));
    const { seconds, end } = all.find(({ series }) => series.reads.length === length) ?? {},
      whole = length * seconds;
    const name = single() ? named(chosen ?? pulse.self) : 'all members';
    show(
      page,
      h(
        'h1',
        { class: 'headline' },
        !length
          ? 'Load'
          : place === null
            ? `The last ${whole >= 3590 ? 'hour' : span(whole)} of ${name}`
            : `${name[0].toUpperCase()}${name.slice(1)} at ${new Date(1000 * (end - (1 - place) * whole)).toLocaleTimeString()}`,
      ),
      pulse.members.length > 1 &&
        h(
          'p',
          { class: 'choice', role: 'group', 'aria-label': 'Members' },
          [{ id: null, name: 'All members' }, ...pulse.members].map((member) =>
            h(
              'button',
              {
                class: 'quiet',
                'aria-pressed': String(chosen === member.id),
                onclick: () => {
                  chosen = member.id;
                  draw();
                },
              },
              member.name,
            ),
          ),
        ),
      failure && h('p', { class: 'wrong', role: 'alert' }, failure),
      !failure &&
        samples.size > 0 &&
        !length &&
        h(
          'p',
          { class: 'waiting' },
          samples.get(chosen ?? pulse.self) === null
            ? `${name} does not answer.`
            : 'The first sample comes within ten seconds.',
        ),
      length > 0 &&
        h(
          'div',
          { class: 'plots' },
          PLOTS.map((kind) => plot(kind, members, length, clock(end, whole))),
        ),
      top && busiest(),
      usage && space(),
    );
  }

  function busiest() {
    const seconds = Number(top.milliseconds) / 1000;
    const all = (load) => ['reads', 'writes', 'events'].reduce((sum, kind) => sum + Number(load[kind] ?? 0), 0);
    const most = Math.max(1, ...[top.prefixes, top.clients, top.users].flatMap((list) => (list ?? []).map(all)));
    const rows = (list, named) =>
      (list ?? [])
        .filter(all)
        .slice(0, 8)
        .map((load) =>
          h(
            'tr',
            {},
            h('th', { scope: 'row' }, named(atob(load.name ?? '')), bar([['live', all(load) / most]])),
            ['reads', 'writes', 'events'].map((kind) =>
              h('td', {}, load[kind] ? rate(Number(load[kind]) / seconds) : '–'),
            ),
            h(
              'td',
              {},
              size(
                (Number(load.read_bytes ?? 0) + Number(load.written_bytes ?? 0) + Number(load.event_bytes ?? 0)) /
                  seconds,
              ),
            ),
          ),
        );
    const table = (title, body) =>
      body.length > 0 &&
      h(
        'table',
        { class: 'loads' },
        h(
          'thead',
          {},
          h(
            'tr',
            {},
            [title, 'reads', 'writes', 'events', 'bytes'].map((name) => h('th', { scope: 'col' }, name)),
          ),
        ),
        h('tbody', {}, body),
      );
    return h(
      'section',
      {},
      h('h2', {}, `Busiest now on ${named(pulse.self)}, a second`),
      h(
        'div',
        { class: 'pair' },
        table(
          'Keys',
          rows(top.prefixes, (name) => h('a', { href: `#/keys/${toAddress(name)}` }, keyText(name) || 'others')),
        ),
        h(
          'div',
          {},
          table(
            'Clients',
            rows(top.clients, (name) => keyText(name) || 'through JSON'),
          ),
          (top.users ?? []).some(({ name }) => name) &&
            table(
              'Users',
              rows(top.users, (name) => keyText(name) || 'without login'),
            ),
        ),
      ),
      !top.total &&
        h(
          'p',
          { class: 'empty' },
          `No requests to ${named(pulse.self)}${pulse.members.length > 1 ? ': the others have their own' : ''}.`,
        ),
    );
  }

  // Like `rusd ctl du`: a click goes into a prefix.
  function space() {
    const groups = usage.groups ?? [],
      all = ({ size: live, old_size: old }) => Number(live ?? 0) + Number(old ?? 0);
    const most = Math.max(1, ...groups.map(all));
    const steps = [...inside.matchAll(/.[^/]*\/?/g)].map((match) => inside.slice(0, match.index + match[0].length));
    return h(
      'section',
      {},
      h('h2', {}, 'What uses the space'),
      h(
        'p',
        { class: 'steps' },
        h('button', { class: 'quiet', onclick: () => measure('') }, 'all keys'),
        steps.map((step, place) =>
          h(
            'button',
            { class: 'quiet', onclick: () => measure(step) },
            keyText(step.slice(steps[place - 1]?.length ?? 0)),
          ),
        ),
      ),
      groups.length
        ? h(
            'table',
            { class: 'space' },
            h(
              'thead',
              {},
              h(
                'tr',
                {},
                ['Keys that begin with', 'number', 'now', 'history', ''].map((name) =>
                  h('th', { scope: 'col' }, name || h('span', { class: 'unseen' }, 'Share')),
                ),
              ),
            ),
            h(
              'tbody',
              {},
              groups.map((group) => {
                const name = atob(group.prefix ?? '');
                return h(
                  'tr',
                  {},
                  h(
                    'th',
                    { scope: 'row' },
                    name === inside
                      ? h('span', { class: 'soft' }, 'directly here')
                      : h(
                          'button',
                          { class: 'quiet', onclick: () => measure(name) },
                          keyText(name.slice(inside.length)),
                        ),
                  ),
                  h('td', {}, count(group.keys)),
                  h('td', {}, size(group.size)),
                  h('td', {}, size(group.old_size)),
                  h(
                    'td',
                    {},
                    bar([
                      ['live', Number(group.size ?? 0) / most],
                      ['old', Number(group.old_size ?? 0) / most],
                    ]),
                  ),
                );
              }),
            ),
          )
        : h('p', { class: 'empty' }, 'There are no keys.'),
    );
  }

  draw();
  load();
  follow(() => (known() !== asked || Boolean(pulse.failure) !== Boolean(failure)) && load(), signal);
  measure();
  watchTop();
  const timers = [
    setInterval(() => !document.hidden && load(), 10000),
    setInterval(() => !document.hidden && measure(), 15000),
  ];
  signal.addEventListener('abort', () => timers.forEach(clearInterval));
}
