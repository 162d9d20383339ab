// The frame of the page: its bar, the way from page to page, the keyboard.

import { login, logOut } from './api.js';
import { arrive } from './login-handoff.js';
import { ask, askLogin } from './dialogs.js';
import { h, show } from './dom.js';
import { beat, follow, named, pulse, troubles } from './status.js';
import { learn } from './permissions.js';
import * as cluster from './cluster.js';

const PAGES = {
  cluster: async () => cluster,
  keys: () => import('./keys.js'),
  leases: () => import('./leases.js'),
  load: () => import('./load.js'),
  access: () => import('./access.js'),
  past: () => import('./history.js'),
};
const KEYS = [
  ['1 to 6', 'open a page'],
  ['/', 'search keys'],
  ['↑ ↓ ← →', 'move in the tree of keys, open and close'],
  ['Enter', 'show a key'],
  ['e', 'edit the key that is shown'],
  ['d', 'light or dark'],
  ['?', 'this list'],
];

const page = document.getElementById('page'),
  state = document.getElementById('state'),
  links = [...document.querySelectorAll('nav a')];
let open = null;

const current = () => {
  const name = location.hash.slice(2).split('/')[0];
  return Object.hasOwn(PAGES, name) ? name : 'cluster';
};

function drawBar() {
  const found = pulse.at ? troubles() : [],
    worst = found[0]?.level;
  links.at(-1).hidden = !pulse.archive; // the page of the past
  const verdict =
    pulse.at === 0
      ? 'asking…'
      : worst
        ? found.length > 1
          ? `${found.length} problems`
          : found[0].text.replace(/[:.].*$/, '')
        : `${named(pulse.leader)} leads`;
  show(
    state,
    h(
      'a',
      { class: `verdict ${worst ?? (pulse.at ? 'good' : '')}`, href: '#/cluster', title: 'The state of the cluster' },
      verdict,
    ),
    login.name && h('button', { class: 'quiet', title: 'Log out', onclick: logOut }, login.name),
    h(
      'button',
      { class: 'quiet glyph', 'aria-label': 'Light or dark', title: 'Light or dark (d)', onclick: turn },
      '◐',
    ),
    h('button', { class: 'quiet glyph wide', 'aria-label': 'Keyboard', title: 'Keyboard (?)', onclick: help }, '?'),
  );
}

async function route() {
  const name = current(),
    rest = location.hash.slice(3 + name.length);
  for (const link of links) {
    const here = link.hash === `#/${name}`;
    if (here) document.title = `${link.textContent} · rusd`;
    if (here) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  if (open?.name === name && open.shown) {
    open.shown.go?.(rest);
    return;
  }
  open?.leave.abort();
  const mine = (open = { name, leave: new AbortController(), shown: null });
  const module = await PAGES[name]();
  if (open !== mine) return;
  page.replaceChildren();
  page.className = `at-${name}`;
  mine.shown = module.mount(page, mine.leave.signal, rest) ?? {};
}

function turn() {
  const dark =
    (getComputedStyle(page).colorScheme.includes('dark') && !getComputedStyle(page).colorScheme.includes('light')) ||
    (!document.documentElement.dataset.form && matchMedia('(prefers-color-scheme: dark)').matches);
  wear(dark ? 'light' : 'dark');
}
function wear(form) {
  document.documentElement.dataset.form = form;
  try {
    localStorage.setItem('form', form);
  } catch {
    /* a private window may refuse */
  }
}

const help = () =>
  ask({
    title: 'Keyboard',
    yes: 'Close',
    no: null,
    act: async () => {},
    text: h(
      'dl',
      { class: 'keyboard' },
      KEYS.map(([key, does]) => [h('dt', {}, h('kbd', {}, key)), h('dd', {}, does)]),
    ),
  });

document.addEventListener('keydown', (event) => {
  if (
    event.ctrlKey ||
    event.metaKey ||
    event.altKey ||
    document.querySelector('dialog') ||
    event.target.matches('input, textarea, select')
  )
    return;
  if (event.key >= '1' && event.key <= String(links.length)) location.hash = links[event.key - 1].hash;
  else if (event.key === '?') help();
  else if (event.key === 'd') turn();
  else if (event.key === '/') {
    event.preventDefault();
    if (current() !== 'keys') location.hash = '#/keys';
    setTimeout(() => document.getElementById('search')?.focus(), 50);
  } else open?.shown?.key?.(event);
});

try {
  if (localStorage.getItem('form')) document.documentElement.dataset.form = localStorage.getItem('form');
} catch {
  /* as above */
}
login.ask = async (again) => {
  const done = await askLogin(again);
  if (done) learn().then(beat, () => {}); // not awaited: its calls wait for this login themselves
  return done;
};
addEventListener('hashchange', route);
follow(drawBar, new AbortController().signal);
if (location.search === '?arrival') arrive();
else {
  drawBar();
  route();
  beat();
}
