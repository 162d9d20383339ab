// The application shell: the navigation bar, the banners, routing, the theme and keyboard shortcuts.

import { login, logOut } from './api.js';
import { receiveLogin } from './login-handoff.js';
import { showDialog, promptLogin } from './dialogs.js';
import { h, render } from './dom.js';
import { pollStatus, subscribe, hasNoLeader, leaderProblem, memberName, cluster, listProblems } from './status.js';
import { loadPermissions } from './permissions.js';
import * as clusterPage from './cluster.js';

const PAGES = {
	cluster: async () => clusterPage,
	keys: () => import('./keys.js'),
	leases: () => import('./leases.js'),
	load: () => import('./load.js'),
	access: () => import('./access.js'),
	history: () => import('./history.js'),
};
const SHORTCUTS = [
	['1 to 6', 'Go to a page'],
	['/', 'Search keys'],
	['↑ ↓ ← →', 'Navigate, collapse and expand the key tree'],
	['Enter', 'Open the selected key'],
	['e', 'Edit the open key'],
	['d', 'Toggle dark mode'],
	['?', 'Show these shortcuts'],
];

const page = document.getElementById('page'),
	statusBar = document.getElementById('state'),
	navLinks = [...document.querySelectorAll('nav a')];
let activePage = null;

const currentPageName = () => {
	const name = location.hash.slice(2).split('/')[0];
	return Object.hasOwn(PAGES, name) ? name : 'cluster';
};

function drawBar() {
	const problems = cluster.updatedAt ? listProblems() : [],
		worstLevel = problems[0]?.level;
	navLinks.at(-1).hidden = !cluster.archive; // the History page needs continuous backup
	const summary =
		cluster.updatedAt === 0
			? 'Loading…'
			: worstLevel
				? problems.length > 1
					? `${problems.length} problems`
					: problems[0].text.slice(0, -1)
				: `Leader: ${memberName(cluster.leader)}`;
	render(
		statusBar,
		h(
			'a',
			{
				class: `health ${worstLevel ?? (cluster.updatedAt ? 'good' : '')}`,
				href: '#/cluster',
				title: 'Cluster status',
			},
			summary,
		),
		login.name && h('button', { class: 'quiet', title: 'Log out', onclick: logOut }, login.name),
		h(
			'button',
			{ class: 'quiet icon', 'aria-label': 'Toggle dark mode', title: 'Toggle dark mode (d)', onclick: toggleTheme },
			'◐',
		),
		h(
			'button',
			{
				class: 'quiet icon wide',
				'aria-label': 'Keyboard shortcuts',
				title: 'Keyboard shortcuts (?)',
				onclick: showShortcuts,
			},
			'?',
		),
	);
}

// Explains on every page why requests fail while there is no leader. The Cluster page lists this among its problems.
// A standby or a fenced cluster says so on every page, so that it is not mistaken for the primary.
function drawBanner() {
	const problem = hasNoLeader() && currentPageName() !== 'cluster' && leaderProblem(),
		notice = cluster.standbyText?.roleNotice();
	render(
		document.getElementById('banner'),
		problem &&
			h('p', {}, h('strong', {}, problem.text), ` ${problem.advice} `, h('a', { href: '#/cluster' }, 'Show members')),
		notice && h('p', { class: notice.level }, h('strong', {}, notice.text), ` ${notice.advice}`),
	);
}

// Shows the page that the URL fragment names. A page module exports `mount(container, signal, path)`, which may return
// the handlers `navigate(path)` and `onKeyDown(event)`. `signal` aborts when the user leaves the page.
async function route() {
	drawBanner();
	const name = currentPageName(),
		path = location.hash.slice(3 + name.length);
	for (const link of navLinks) {
		const isCurrent = link.hash === `#/${name}`;
		if (isCurrent) document.title = `${link.textContent} · rusd`;
		if (isCurrent) link.setAttribute('aria-current', 'page');
		else link.removeAttribute('aria-current');
	}
	if (activePage?.name === name && activePage.handlers) {
		activePage.handlers.navigate?.(path);
		return;
	}
	activePage?.controller.abort();
	const thisPage = (activePage = { name, controller: new AbortController(), handlers: null });
	const module = await PAGES[name]();
	if (activePage !== thisPage) return;
	page.replaceChildren();
	page.className = `at-${name}`;
	thisPage.handlers = module.mount(page, thisPage.controller.signal, path) ?? {};
}

function toggleTheme() {
	const isDark =
		(getComputedStyle(page).colorScheme.includes('dark') && !getComputedStyle(page).colorScheme.includes('light')) ||
		(!document.documentElement.dataset.theme && matchMedia('(prefers-color-scheme: dark)').matches);
	setTheme(isDark ? 'light' : 'dark');
}
function setTheme(theme) {
	document.documentElement.dataset.theme = theme;
	try {
		localStorage.setItem('form', theme);
	} catch {
		/* storage may be unavailable in a private window */
	}
}

const showShortcuts = () =>
	showDialog({
		title: 'Keyboard shortcuts',
		submitLabel: 'Close',
		cancelLabel: null,
		onSubmit: async () => {},
		text: h(
			'dl',
			{ class: 'shortcuts' },
			SHORTCUTS.map(([key, description]) => [h('dt', {}, h('kbd', {}, key)), h('dd', {}, description)]),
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
	if (event.key >= '1' && event.key <= String(navLinks.length)) location.hash = navLinks[event.key - 1].hash;
	else if (event.key === '?') showShortcuts();
	else if (event.key === 'd') toggleTheme();
	else if (event.key === '/') {
		event.preventDefault();
		if (currentPageName() !== 'keys') location.hash = '#/keys';
		setTimeout(() => document.getElementById('search')?.focus(), 50);
	} else activePage?.handlers?.onKeyDown?.(event);
});

try {
	if (localStorage.getItem('form')) document.documentElement.dataset.theme = localStorage.getItem('form');
} catch {
	/* storage may be unavailable in a private window */
}
login.prompt = async (isExpired) => {
	const loggedIn = await promptLogin(isExpired);
	if (loggedIn) loadPermissions().then(pollStatus, () => {}); // not awaited: its requests wait for this login
	return loggedIn;
};
addEventListener('hashchange', route);
for (const draw of [drawBar, drawBanner]) subscribe(draw, new AbortController().signal);
if (location.search === '?arrival') receiveLogin();
else {
	drawBar();
	route();
	pollStatus();
}
