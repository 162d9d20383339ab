// The Leases page: each lease with the time left and the keys that end with it.

import { call, DENIED } from './api.js';
import { ask, note } from './dialogs.js';
import { h, show } from './dom.js';
import { count, hex, keyText, many, span, toAddress } from './format.js';
import { learn, mayWrite } from './permissions.js';

const PAGE = 50;

export function mount(page, signal, rest) {
  let ids = null,
    seen = PAGE,
    details = new Map(),
    failure = '',
    hidden = false,
    wanted = rest;
  const asked = (id) =>
    call('lease/timetolive', { ID: id, keys: true }).then((answer) =>
      details.set(id, {
        end: Date.now() + 1000 * Number(answer.TTL ?? 0),
        ttl: Number(answer.TTL ?? 0),
        granted: Number(answer.grantedTTL ?? 0),
        keys: (answer.keys ?? []).map(atob),
      }),
    );

  async function load() {
    try {
      const { leases = [] } = await call('lease/leases');
      ids = leases.map(({ ID }) => ID);
      const first = ids.find((id) => hex(id) === wanted);
      if (first) ids = [first, ...ids.filter((id) => id !== first)];
      await Promise.all(ids.slice(0, seen).map(asked));
      hidden = false;
      failure = '';
    } catch (error) {
      hidden = error.code === DENIED;
      failure = hidden ? '' : error.message;
    }
    draw();
  }

  const revoke = (id, { keys }) =>
    ask({
      title: 'Revoke this lease?',
      danger: true,
      yes: keys.length ? `Revoke, and delete ${many(keys.length, 'key')}` : 'Revoke',
      text: keys.length
        ? `${many(keys.length, 'key')} ${keys.length === 1 ? 'ends' : 'end'} with it at once, and its owner has to begin anew.`
        : 'No key hangs on it.',
      act: () => call('lease/revoke', { ID: id }),
    }).then((done) => {
      if (done) note('The lease is revoked.');
      load();
    });

  function draw() {
    if (signal.aborted) return;
    show(
      page,
      h('h1', { class: 'headline' }, ids ? (ids.length ? many(ids.length, 'lease') : 'No leases') : 'Leases'),
      failure && h('p', { class: 'wrong', role: 'alert' }, failure),
      hidden &&
        h('p', { class: 'empty' }, 'Some leases have keys that you may not read: then only root may list them.'),
      ids?.length === 0 &&
        h(
          'p',
          { class: 'empty' },
          'A lease lets keys end by themselves when their owner falls silent: services register with one, and locks hold one.',
        ),
      h(
        'ul',
        { class: 'leases' },
        (ids ?? []).slice(0, seen).map((id) => {
          const lease = details.get(id);
          if (!lease || lease.ttl < 0)
            return h(
              'li',
              { class: 'gone' },
              h('code', {}, hex(id)),
              h('span', { class: 'soft' }, lease ? 'ended' : 'asking…'),
            );
          const left = Math.max(0, (lease.end - Date.now()) / 1000);
          return h(
            'li',
            { class: hex(id) === wanted ? 'chosen' : '' },
            h('code', {}, hex(id)),
            h(
              'span',
              { class: 'left' },
              h('progress', { max: lease.granted, value: left, 'aria-label': 'Time left' }),
              `${span(left)} of ${span(lease.granted)}`,
            ),
            h(
              'span',
              { class: 'held' },
              lease.keys.slice(0, 5).map((key) => h('a', { href: `#/keys/${toAddress(key)}` }, keyText(key))),
              lease.keys.length > 5 && h('span', { class: 'soft' }, `and ${count(lease.keys.length - 5)} more`),
              !lease.keys.length && h('span', { class: 'soft' }, 'no keys'),
            ),
            lease.keys.every(mayWrite) &&
              h('button', { class: 'quiet risky', onclick: () => revoke(id, lease) }, 'Revoke'),
          );
        }),
      ),
      ids?.length > seen &&
        h(
          'button',
          {
            onclick: () => {
              seen += PAGE;
              load();
            },
          },
          `Show more of ${count(ids.length)}`,
        ),
    );
  }
  draw();
  load();
  learn().then(draw, () => {});
  const timers = [
    setInterval(() => !document.hidden && load(), 3000),
    setInterval(() => !document.hidden && draw(), 500),
  ];
  signal.addEventListener('abort', () => timers.forEach(clearInterval));
  return {
    go: (id) => {
      wanted = id;
      load();
    },
  };
}
