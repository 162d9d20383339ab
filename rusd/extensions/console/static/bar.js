// What surrounds every page: the status in the navigation bar, the banners, and the theme.

import { ApiError, logOut } from './api.js';
import { formatName } from './bytes.js';
import { leaderProblem, listProblems } from './cluster/problems.js';
import { inform, showToast } from './dialog.js';
import { h } from './dom.js';
import { permissions } from './permissions.js';
import { login, readStorage, writeStorage } from './session.js';
import { roleNotice } from './standby.js';
import { awaitsPromotion, cluster, hasNoLeader, status } from './status.js';
import { button } from './widgets.js';

const SHORTCUTS = [
	['1 to 6', 'Go to a page'],
	['/', 'Search keys'],
	['↑ ↓ ← →', 'Navigate, collapse and expand the key tree'],
	['Enter', 'Open the selected key'],
	['e', 'Edit the open key'],
	['d', 'Toggle dark mode'],
	['?', 'Show these shortcuts'],
];
const LEARNER_NOTICE = {
	level: 'info',
	text: 'This member is a learner.',
	advice: 'It rejects most requests until it is promoted. Use the console of a voting member.',
};

export const showShortcuts = () =>
	inform('Keyboard shortcuts', () =>
		h(
			'dl',
			{ class: 'shortcuts' },
			SHORTCUTS.map(([key, text]) => [h('dt', {}, h('kbd', {}, key)), h('dd', {}, text)]),
		),
	);

const { dataset } = document.documentElement;
dataset.theme = readStorage('localStorage', 'theme') ?? '';

export function toggleTheme() {
	const isDark = dataset.theme ? dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
	dataset.theme = isDark ? 'light' : 'dark';
	writeStorage('localStorage', 'theme', dataset.theme);
}

// Returns [level, text].
function summarize() {
	if (login.isNeeded) return ['', 'Not logged in'];
	if (status.isLoading) return ['', 'Loading…'];
	const problems = listProblems();
	if (!problems.length) return ['good', `Leader: ${cluster().leader.name}`];
	return [problems[0].level, problems.length > 1 ? `${problems.length} problems` : problems[0].text.slice(0, -1)];
}

function reportUnfinishedLogout(error) {
	if (!(error instanceof ApiError)) throw error;
	const text = 'You are logged out here, but the cluster has not confirmed it, so close your other consoles.';
	showToast(`${text} ${error.sentence}`, { isFailure: true });
}

export function renderBar() {
	const [level, summary] = summarize();
	const icon = (text, label, onclick, className = '') =>
		h('button', { class: `quiet icon ${className}`, 'aria-label': label, title: label, onclick }, text);
	return [
		h('a', { class: `health ${level}`, href: '#/cluster', title: 'Cluster status' }, summary),
		login.name &&
			permissions.value?.isEnabled !== false && [
				h('span', { class: 'user' }, formatName(login.name)),
				button('Log out', () => logOut().catch(reportUnfinishedLogout), 'quiet'),
			],
		icon('◐', 'Toggle dark mode', toggleTheme),
		icon('?', 'Keyboard shortcuts', showShortcuts, 'wide'),
	];
}

// Explains on every page why requests fail, and keeps a standby from being mistaken for the primary. The Cluster page
// lists a missing leader among its problems.
export function renderBanner(pageTitle) {
	const notices = [
		hasNoLeader() && pageTitle !== 'Cluster' && leaderProblem(),
		roleNotice(cluster().role),
		awaitsPromotion(cluster().local) && LEARNER_NOTICE,
	];
	return notices.filter(Boolean).map(({ level, text, advice }) => h('p', { class: level }, h('strong', {}, text), ` ${advice}`));
}
