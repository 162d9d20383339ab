// The Keys page: the tree on one side; on the other a key with its value, or changes as they come.

import { call, CANCELED, deleting, entries, Failure, guarded, putting, range, stream, UNREACHABLE } from './api.js';
import { ask, note } from './dialogs.js';
import { h, paced, show } from './dom.js';
import {
  ago,
  count,
  fromAddress,
  hex,
  keyText,
  many,
  prefixEnd,
  size,
  span,
  textOf,
  toAddress,
  toBytes,
} from './format.js';
import { beat } from './status.js';
import { learn, mayChange, mayCreate } from './permissions.js';
import { Tree } from './tree.js';
import { best, editable, forms, notJson, shown, shownDifference, translate } from './values.js';

const FEED = 200,
  FLOOD = 4e6;
// Changes that stay listed; characters a second beyond which the list stops.

export function mount(page, signal, rest) {
  const side = h('section', { class: 'detail', 'aria-label': 'Key' });
  const wrong = h('p', { class: 'wrong', role: 'alert' });
  let allowed = [],
    detail = null,
    feed = null,
    prefix = '';

  const hint = h('div', { role: 'status' });
  const adds = h('button', { hidden: !mayCreate(), onclick: () => create(prefix) }, 'New key');
  const tree = new Tree({
    choose: (key) => {
      location.hash = `#/keys/${toAddress(key)}`;
    },
    failed: (error) => {
      wrong.textContent = error.message;
    },
    allowed: () => allowed,
    emptied: (empty) => show(hint, empty && nothing(search.value)),
  });
  const search = h('input', {
    id: 'search',
    type: 'search',
    placeholder: matchMedia('(max-width: 760px)').matches ? 'Search…' : 'Search keys…  ( / )',
    'aria-label': 'Search keys',
    autocomplete: 'off',
    autocapitalize: 'none',
    spellcheck: 'false',
    oninput: () => {
      clearTimeout(search.timer);
      search.timer = setTimeout(look, 150);
    },
    onkeydown: (event) => {
      if (event.key === 'Escape') {
        search.value = '';
        look();
      } else if (event.key === 'ArrowDown' || event.key === 'Enter') tree.element.focus();
      else return;
      event.preventDefault();
    },
  });
  page.append(
    h(
      'section',
      { class: 'index' },
      h(
        'div',
        { class: 'tools' },
        search,
        adds,
        h('button', { class: 'narrow', onclick: () => page.classList.add('opened') }, 'Changes'),
      ),
      wrong,
      hint,
      tree.element,
    ),
    side,
  );

  async function look() {
    const text = search.value.trim(),
      key = toBytes(text);
    wrong.textContent = '';
    // The changes are those below the text, if it is the beginning of any key.
    const request = { key: key || '\0', range_end: prefixEnd(key), limit: 1, keys_only: true };
    const { kvs } = await range(request).catch(() => ({ kvs: [] }));
    if (text !== search.value.trim()) return;
    prefix = kvs.length ? key : '';
    watch();
    await tree.root(text);
  }

  function watch() {
    feed?.leave.abort();
    feed = follow(
      prefix,
      allowed,
      signal,
      (event) => tree.changed(event),
      () => page.classList.remove('opened'),
      (content) => {
        if (!detail) show(side, content);
      },
    );
  }

  function go(address) {
    rest = address;
    if (!feed) return; // it is not known yet what the user may see
    const key = fromAddress(address);
    detail?.leave.abort();
    detail = null;
    page.classList.toggle('opened', key !== '');
    tree.chosen = key;
    if (key && !tree.lines.some((row) => row.leaf && row.name === key)) tree.reveal(key);
    else tree.draw();
    side.replaceChildren();
    if (key) detail = showKey(side, key, signal);
    else feed.draw();
  }

  (async () => {
    allowed = await learn().then(
      ({ reads }) => reads,
      () => [],
    );
    adds.hidden = !mayCreate();
    watch();
    go(rest);
    await tree.root('');
    if (rest) await tree.reveal(fromAddress(rest));
  })();
  return {
    go,
    key: (event) => {
      if (event.key !== 'e' || !detail) return;
      event.preventDefault(); // else the letter is typed into the value
      detail.edit();
    },
  };
}

// A client asks this one by itself.
const isDefault = ['127.0.0.1:2379', 'localhost:2379'].includes(location.host) && location.protocol === 'http:';
const endpoints = isDefault ? '' : `--endpoints=${location.origin} `;

// What is said in place of the keys where there are none.
const nothing = (text) =>
  text.trim()
    ? h('p', { class: 'empty' }, 'No key has ', h('code', {}, text.trim()), ' in it.')
    : h(
        'div',
        { class: 'empty' },
        h('p', {}, 'There are no keys yet. Put the first one with New key, or in a terminal:'),
        h('pre', {}, `rusd ctl ${endpoints}put greeting hello`),
      );

const create = (prefix) =>
  ask({
    title: 'New key',
    yes: 'Put',
    fields: [
      { name: 'key', label: 'Key', value: textOf(prefix) ?? '', required: true },
      { name: 'value', label: 'Value', type: 'textarea' },
    ],
    act: async ({ key, value }) => {
      const bytes = toBytes(key);
      if (await guarded(bytes, 0, putting({ key: bytes, value: toBytes(value) })))
        throw new Error('This key is there already.');
      location.hash = `#/keys/${toAddress(bytes)}`;
    },
  });

// --- changes as they come ------------------------------------------------------------------------

// The changes of some ranges from a revision on; 0 stands for now. The first list is empty: the watch has begun.
// They rest while the page is hidden, because a browser has six connections to a member for all its pages.
async function* changes(ranges, revision, signal) {
  while (!signal.aborted) {
    if (document.hidden) {
      await new Promise((resolve) => {
        document.addEventListener('visibilitychange', resolve, { once: true, signal });
        signal.addEventListener('abort', resolve);
      });
      continue;
    }
    const rest = new AbortController(),
      hide = () => document.hidden && rest.abort();
    document.addEventListener('visibilitychange', hide);
    try {
      const requests = ranges.map(([key, end]) => ({
        create_request: { key: btoa(key), range_end: btoa(end), start_revision: String(revision) },
      }));
      for await (const answer of stream('watch', requests, AbortSignal.any([signal, rest.signal]))) {
        if (answer.canceled) throw new Failure(answer.cancel_reason || 'the watch has ended', CANCELED);
        const all = (answer.events ?? []).map(({ type, kv }) => ({ ...entries([kv])[0], deleted: type === 'DELETE' }));
        revision = all.length ? all.at(-1).revision + 1 : revision;
        yield all;
      }
      await wait(1000);
    } catch (error) {
      if (!rest.signal.aborted) throw error;
    } finally {
      document.removeEventListener('visibilitychange', hide);
    }
  }
}
const wait = (milliseconds) =>
  new Promise((resolve) => {
    setTimeout(resolve, milliseconds);
  });

// Lists the changes below a prefix with `put`, and passes them on to the tree. `close` leaves the list on a phone.
function follow(prefix, allowed, signal, changed, close, put) {
  const leave = new AbortController(),
    events = [];
  let total = 0,
    heavy = 0,
    since = Date.now(),
    drawn = 0,
    state = 'Asking…',
    failure = '';
  signal.addEventListener('abort', () => leave.abort());
  const draw = () => {
    drawn = 0;
    if (leave.signal.aborted) return;
    put([
      h(
        'header',
        {},
        h('button', { class: 'quiet back', 'aria-label': 'Back to the keys', onclick: close }, '←'),
        h('h1', {}, 'Changes'),
        h(
          'p',
          { class: 'soft' },
          prefix ? [h('code', {}, keyText(prefix)), ' and below, '] : '',
          total ? `${many(total, 'change')} in ${span((Date.now() - since) / 1000)}` : state,
        ),
      ),
      failure && h('p', { class: 'wrong', role: 'alert' }, failure),
      h(
        'ol',
        { class: 'feed' },
        events.map((event) =>
          h(
            'li',
            { class: event.deleted ? 'gone' : '' },
            h('span', { class: 'revision' }, count(event.revision)),
            h(
              'span',
              { class: 'sign' },
              event.deleted ? 'deleted' : event.version === 1 ? 'new' : event.times > 1 ? `put ×${event.times}` : 'put',
            ),
            h('a', { href: `#/keys/${toAddress(event.key)}` }, keyText(event.key)),
            h(
              'span',
              { class: 'soft' },
              event.deleted ? '' : (textOf(event.value.slice(0, 80)) ?? size(event.value.length)),
            ),
          ),
        ),
      ),
    ]);
  };
  const take = (some) => {
    total += some.length;
    heavy += some.reduce((sum, event) => sum + event.key.length + event.value.length, 0);
    if (heavy / Math.max(1, (Date.now() - since) / 1000) > FLOOD)
      throw new Error('Too many changes to follow: search for a prefix to see its own.');
    for (const event of some.slice(-FEED)) {
      const again = events[0]?.key === event.key && !event.deleted && !events[0].deleted;
      event.times = again ? events.shift().times + 1 : 1;
      events.unshift(event);
    }
    events.length = Math.min(events.length, FEED);
    some.forEach(changed);
    drawn ||= setTimeout(draw, 100);
  };
  (async () => {
    const ranges = prefix || !allowed.length ? [[prefix || '\0', prefix ? prefixEnd(prefix) : '\0']] : allowed;
    let next = 0;
    while (!leave.signal.aborted) {
      try {
        for await (const some of changes(ranges, next, leave.signal)) {
          if (some.length) {
            next = some.at(-1).revision + 1;
            take(some);
          } else {
            state = 'Waiting for changes…';
            failure = '';
            draw();
          }
        }
      } catch (error) {
        if (leave.signal.aborted) return;
        failure = error.message;
        draw();
        if (error.code !== UNREACHABLE) {
          if (!error.code || !next) return;
          next = 0; // what came meanwhile is compacted
        }
        await wait(2000);
      }
    }
  })();
  return { leave, draw };
}

// --- one key -------------------------------------------------------------------------------------

function showKey(side, key, signal) {
  const leave = new AbortController(),
    facts = h('div'),
    content = h('div');
  signal.addEventListener('abort', () => leave.abort());
  side.replaceChildren(facts, content);
  let now,
    form = null,
    tab = 'value',
    past = null,
    newer = false,
    lease = null,
    made = {},
    touched = false,
    failure = '';

  async function load() {
    try {
      const found = await range({ key });
      failure = '';
      take(found.kvs[0]);
      keepUp(found.revision + 1);
    } catch (error) {
      failure = error.message;
      draw();
      await wait(2000);
      if (error.code === UNREACHABLE && !leave.signal.aborted) load();
    }
  }

  function take(entry) {
    now = entry ?? null;
    newer = past !== null;
    taken();
  }
  const taken = paced(() => {
    if (now)
      translate([now]).then(
        (some) => some && draw(),
        () => {},
      );
    countDown();
    date();
    draw();
  });

  // Asks when the key was changed, and by whom.
  async function date() {
    const { revisions } = await call('insight/history', { key: btoa(key), limit: 1, keys_only: true }).catch(
      () => ({}),
    );
    const [last] = revisions ?? [];
    made = last ? { ...last, revision: Number(last.event.kv.mod_revision) } : {};
    drawFacts();
  }

  async function keepUp(revision) {
    try {
      for await (const events of changes([[key, '']], revision, leave.signal)) {
        const last = events.at(-1);
        if (!last) continue;
        touched = true;
        setTimeout(() => {
          touched = false;
          drawFacts();
        }, 900);
        take(last.deleted ? null : last);
      }
    } catch {
      /* the value stays as it was seen last; the bar says when the member is gone */
    }
    await wait(2000);
    if (!leave.signal.aborted) load();
  }

  async function countDown() {
    lease = null;
    if (!now || now.lease === '0') return;
    const { TTL, grantedTTL } = await call('lease/timetolive', { ID: now.lease }).catch(() => ({}));
    lease = { end: Date.now() + 1000 * Number(TTL ?? 0), granted: Number(grantedTTL ?? 0) };
    drawFacts();
  }
  const ticking = setInterval(() => {
    if (document.hidden) return;
    if (lease && lease.end - Date.now() < 1000) countDown();
    else drawFacts();
  }, 1000);
  leave.signal.addEventListener('abort', () => clearInterval(ticking));

  async function remember() {
    try {
      const { revisions = [], more } = await call('insight/history', { key: btoa(key), limit: 50 });
      past = {
        more,
        list: revisions.map(({ event, time, user }) => ({
          ...entries([event.kv])[0],
          deleted: event.type === 'DELETE',
          time: Number(time ?? 0),
          user,
        })),
      };
      newer = false;
      await translate(past.list).catch(() => {});
    } catch (error) {
      past = { list: [], failure: error.message };
    }
    draw();
  }

  const edit = () =>
    mayChange(key) &&
    (now === null || (now && isText(now))) &&
    change(key, now, (put) => {
      if (put) note('Saved.');
    });
  const remove = () =>
    ask({
      title: 'Delete this key?',
      danger: true,
      yes: 'Delete',
      text: [
        h('p', {}, h('code', {}, keyText(key))),
        'Watchers see it go. Until the history is compacted, its value can be read at earlier revisions.',
      ],
      act: async () => {
        const other = await guarded(key, now.revision, deleting({ key }));
        if (other?.now)
          throw new Error(
            `It was changed at revision ${count(other.now.revision)}, after what is shown here. Look at it again first.`,
          );
      },
    }).then((gone) => gone && note('Deleted.'));

  function drawFacts() {
    if (leave.signal.aborted) return; // another key is shown by now
    show(
      facts,
      h(
        'header',
        {},
        h('a', { class: 'back', href: '#/keys', 'aria-label': 'Back to the keys' }, '←'),
        path(key),
        now &&
          h(
            'div',
            { class: 'acts' },
            mayChange(key) && isText(now) && h('button', { onclick: edit, title: 'Edit (e)' }, 'Edit'),
            h('button', { class: 'quiet', onclick: () => copy(now.value) }, 'Copy'),
            mayChange(key) && h('button', { class: 'quiet risky', onclick: remove }, 'Delete'),
          ),
      ),
      failure && h('p', { class: 'wrong', role: 'alert' }, failure),
      now === undefined && !failure && h('p', { class: 'waiting' }, 'Asking…'),
      now === null &&
        h(
          'p',
          { class: 'empty' },
          'This key is not there. ',
          mayChange(key) && h('button', { onclick: edit }, 'Create it'),
        ),
      now &&
        h(
          'dl',
          { class: `facts ${touched ? 'touched' : ''}` },
          [
            // The answer may be about a change that is not shown yet.
            made.revision === now.revision &&
              made.time > 0 && ['changed', `${ago(made.time)}${made.user ? ` by ${made.user}` : ''}`],
            made.revision === now.revision && made.create_time > 0 && ['created', ago(made.create_time)],
            ['revision', count(now.revision)],
            ['version', count(now.version)],
            ['size', size(now.value.length)],
            now.lease !== '0' && [
              'lease',
              [
                h('a', { href: `#/leases/${hex(now.lease)}` }, hex(now.lease)),
                lease && ` ends in ${span((lease.end - Date.now()) / 1000)}`,
              ],
            ],
          ]
            .filter(Boolean)
            .map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value))),
        ),
    );
  }

  function draw() {
    drawFacts();
    if (leave.signal.aborted) return;
    const tabs = [
      ['value', 'Value'],
      ['history', 'History'],
    ];
    show(
      content,
      now !== undefined &&
        h(
          'div',
          { class: 'tabs' },
          h(
            'div',
            { role: 'tablist', 'aria-label': 'What to show' },
            tabs.map(([name, title]) =>
              h(
                'button',
                {
                  role: 'tab',
                  'aria-selected': String(tab === name),
                  onclick: () => {
                    tab = name;
                    if (tab === 'history') remember();
                    draw();
                  },
                },
                title,
              ),
            ),
          ),
          tab === 'value' && now && styles(),
        ),
      tab === 'value' && now && value(),
      tab === 'history' && newer && h('p', {}, h('button', { onclick: remember }, 'It has changed: show the newest')),
      tab === 'history' && (past ? history(past, key, now) : h('p', { class: 'waiting' }, 'Asking…')),
    );
  }

  function styles() {
    const all = forms(now);
    return h(
      'span',
      { class: 'styles' },
      all.map(([name], place) =>
        h(
          'button',
          {
            class: 'quiet',
            'aria-pressed': String(form ? form === name : place === 0),
            onclick: () => {
              form = name;
              draw();
            },
          },
          name,
        ),
      ),
    );
  }

  function value() {
    const all = forms(now),
      [name, write] = all.find(([each]) => each === form) ?? all[0];
    return now.value === ''
      ? h('p', { class: 'empty' }, 'The value is empty.')
      : h('pre', { class: 'value', tabindex: 0, 'aria-label': 'Value' }, shown(name, write()));
  }

  draw();
  load();
  return { leave, edit };
}

const path = (key) => {
  const parts = keyText(key).split(/(?<=.\/)/);
  return h(
    'h1',
    { class: 'path' },
    parts.map((part, place) => h('span', { class: place === parts.length - 1 ? 'last' : '' }, part, h('wbr'))),
  );
};

async function copy(value) {
  try {
    await navigator.clipboard.writeText(textOf(value) ?? btoa(value));
    note('Copied.');
  } catch {
    note('The browser allows copying only with TLS, or on localhost.', 'bad');
  }
}

const isText = (entry) => forms(entry).some(([name]) => name === 'Text');

// Edits a value. It is only put if the key is still as it was seen.
function change(key, seen, done) {
  const text = textOf(seen?.value ?? ''),
    field = editable(text);
  let revision = seen?.revision ?? 0,
    broken = null;
  const lease = seen && seen.lease !== '0';
  ask({
    title: seen ? 'Edit the value' : 'Create the key',
    yes: 'Put',
    text: [h('p', {}, h('code', {}, keyText(key))), lease && 'It stays with its lease.'].filter(Boolean),
    fields: [{ name: 'value', label: 'Value', type: 'textarea', value: field.shown }],
    act: async ({ value }) => {
      const wrong = value !== broken && notJson(text) === null && notJson(value);
      if (wrong) {
        broken = value;
        throw new Error(`This is not JSON any more: ${wrong}. Put again to save it all the same.`);
      }
      const bytes = toBytes(field.restore(value));
      const other = await guarded(
        key,
        revision,
        putting({ key, value: bytes, ...(lease ? { ignore_lease: true } : {}) }),
      );
      if (!other) return;
      revision = other.now?.revision ?? 0;
      throw new Error(
        other.now
          ? `Meanwhile it was changed to: ${(textOf(other.now.value) ?? 'bytes').slice(0, 200)}. Put again to replace that.`
          : 'Meanwhile it was deleted. Put again to create it anew.',
      );
    },
  }).then((put) => {
    if (put) beat();
    done(put);
  });
}

function history({ list, more, failure }, key, now) {
  if (failure) return h('p', { class: 'empty' }, failure);
  if (!list.length) return h('p', { class: 'empty' }, 'No revision of this key is left.');
  return h(
    'ol',
    { class: 'history' },
    list.map((entry, place) => {
      const before = list[place + 1];
      const first = entry.deleted || !before || before.deleted;
      return h(
        'li',
        {},
        h(
          'p',
          {},
          h('strong', {}, count(entry.revision)),
          ' ',
          h(
            'span',
            { class: 'soft' },
            entry.deleted ? 'deleted' : entry.version === 1 ? 'created' : `version ${count(entry.version)}`,
            entry.user && ` by ${entry.user}`,
            entry.time > 0 && `, ${ago(entry.time)}`,
          ),
          !entry.deleted &&
            entry.revision !== now?.revision &&
            mayChange(key) &&
            h('button', { class: 'quiet', onclick: () => back(key, entry, now) }, 'Put this back'),
        ),
        entry.deleted
          ? null
          : first
            ? h('pre', { class: 'value', tabindex: 0 }, best(entry).slice(0, 4000))
            : shownDifference(best(before), best(entry)),
      );
    }),
    more && h('li', { class: 'soft' }, 'There are older revisions.'),
  );
}

const back = (key, entry, now) =>
  ask({
    title: `Put back what it was at revision ${count(entry.revision)}?`,
    yes: 'Put it back',
    text: now
      ? ['This changes the present value so:', shownDifference(best(now), best(entry))]
      : 'The key is created again.',
    act: async () => {
      if (
        await guarded(
          key,
          now?.revision ?? 0,
          putting({ key, value: entry.value, ...(now && now.lease !== '0' ? { ignore_lease: true } : {}) }),
        )
      )
        throw new Error('It has been changed since. Look at it again first.');
    },
  }).then((put) => put && note('Put back.'));
