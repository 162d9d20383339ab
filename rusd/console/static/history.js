// The Past page: the keys as they were at any moment that the archive has.

import { call, entries } from './api.js';
import { h, show } from './dom.js';
import { count, fromAddress, keyText, many, now, prefixEnd, size, toAddress, toBytes } from './format.js';
import { pulse } from './status.js';
import { best, translate } from './values.js';

const SHOWN = 200;
const local = (seconds) => new Date(1000 * seconds).toLocaleString([], { dateStyle: 'medium', timeStyle: 'medium' });

export function mount(page, signal, rest) {
  let prefix = fromAddress(rest),
    at = {}, // the last moment
    seen = null,
    failure = '',
    asking = null;
  const opened = new Set();

  // Answers come later than the slider moves: only the last question counts.
  async function look() {
    asking?.abort();
    const mine = (asking = new AbortController());
    draw();
    try {
      const answer = await call(
        'insight/keysat',
        { key: btoa(prefix || '\0'), range_end: btoa(prefixEnd(prefix)), at },
        mine.signal,
      );
      const keys = entries(answer.kvs);
      await translate(keys.slice(0, SHOWN));
      if (asking !== mine || signal.aborted) return;
      seen = { keys, more: answer.more, ...numbers(answer) };
      failure = '';
    } catch (error) {
      if (asking !== mine || signal.aborted) return;
      seen = null;
      failure = error.message;
    }
    asking = null;
    draw();
  }
  const move = (moment) => {
    at = moment;
    look();
  };

  function draw() {
    const first = Number(pulse.archive?.since ?? 0) || now() - 86400,
      time = at.time ?? ((at.revision && seen?.time) || now());
    show(
      page,
      h('h1', { class: 'headline' }, 'Keys as they were'),
      h(
        'form',
        { class: 'when', onsubmit: (event) => event.preventDefault() },
        h('input', {
          id: 'prefix',
          type: 'search',
          placeholder: 'Prefix of keys…',
          'aria-label': 'Prefix',
          spellcheck: 'false',
          autocapitalize: 'none',
          value: keyText(prefix),
          onchange: (event) => {
            location.hash = `#/past/${toAddress(toBytes(event.target.value))}`;
          },
        }),
        h('button', { disabled: !seen?.earlier, onclick: () => move({ revision: seen.earlier }) }, 'Earlier'),
        h('button', { disabled: !seen?.later, onclick: () => move({ revision: seen.later }) }, 'Later'),
      ),
      h('input', {
        id: 'moment',
        class: 'moment',
        type: 'range',
        min: Math.floor(first),
        max: Math.ceil(now()),
        value: Math.round(time),
        'aria-label': 'Moment',
        'aria-valuetext': local(time),
        oninput: (event) => {
          clearTimeout(page.timer);
          const wanted = Number(event.target.value);
          page.timer = setTimeout(() => move(wanted < now() - 2 ? { time: wanted } : {}), 150);
        },
      }),
      h(
        'p',
        { role: 'status' },
        h('strong', {}, local(time)),
        ' ',
        h(
          'span',
          { class: 'soft' },
          asking
            ? 'reading the archive…'
            : seen && `revision ${count(seen.revision)}, ${many(seen.keys.length, 'key')}${seen.more ? ' and more' : ''}`,
        ),
      ),
      failure && h('p', { class: 'wrong', role: 'alert' }, failure),
      seen?.keys.length > 0 &&
        (at.time || at.revision) &&
        h('p', { class: 'soft' }, 'To bring them back: ', h('code', {}, `rusd ctl restore --at ${seen.revision} ${keyText(prefix)}`)),
      h(
        'ul',
        { class: 'past' },
        (seen?.keys ?? []).slice(0, SHOWN).map((entry) =>
          h(
            'li',
            {},
            h(
              'details',
              { open: opened.has(entry.key) },
              h('summary', { onclick: () => opened.delete(entry.key) || opened.add(entry.key) }, h('code', {}, keyText(entry.key)), ' ', h('span', { class: 'soft' }, size(entry.value.length))),
              h('pre', { class: 'value', tabindex: 0 }, best(entry).slice(0, 100000)),
            ),
          ),
        ),
        seen?.keys.length > SHOWN && h('li', { class: 'soft' }, `and ${count(seen.keys.length - SHOWN)} more`),
      ),
    );
  }
  signal.addEventListener('abort', () => asking?.abort());
  look();
  return {
    go: (address) => {
      prefix = fromAddress(address);
      look();
    },
  };
}

const numbers = (answer) =>
  Object.fromEntries(['revision', 'time', 'earlier', 'later'].map((name) => [name, Number(answer[name] ?? 0)]));
