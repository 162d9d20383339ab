// The Access page: authentication, users, roles and permissions (RBAC).

import { formatName } from '../bytes.js';
import { h } from '../dom.js';
import { Resource, show } from '../resource.js';
import { cluster } from '../status.js';
import { button, empty, headline, muted, paragraph } from '../widgets.js';
import * as actions from './actions.js';
import { giveAccess } from './applications.js';
import { describeGrant, describeRole, fetchAccess } from './model.js';

const canChange = ({ isAdmin }) => isAdmin && !cluster().role.isStandby && !cluster().role.isFenced;

// While authentication is enabled, the user root, the role root and their link must stay.
const isRequired = ({ isEnabled }, ...names) => isEnabled && names.every((name) => name === 'root');

export class AccessPage {
	constructor(signal) {
		this.access = new Resource(signal, 2000, fetchAccess);
	}

	view() {
		const { value } = this.access;
		return [
			headline(value ? `Authentication is ${value.isEnabled ? 'enabled' : 'disabled'}` : 'Access'),
			show(this.access, (access) => [
				renderLead(access),
				renderList(
					'Users',
					canChange(access) &&
						h(
							'span',
							{},
							cluster().isFromInit && [button('Issue certificate', () => giveAccess(access)), ' '],
							button('Add user', actions.addUser),
						),
					[...access.users.keys()].map((name) => renderUser(access, name)),
				),
				renderList(
					'Roles',
					canChange(access) && button('Add role', actions.addRole),
					[...access.roles.keys()].map((role) => renderRole(access, role)),
				),
			]),
		];
	}
}

const renderLead = (access) =>
	h(
		'p',
		{ class: 'lead' },
		access.isEnabled
			? 'Clients authenticate as users, whose roles determine their permissions. '
			: 'Any client that can connect can read and write all keys. ',
		cluster().role.isStandby && 'Users and roles are copied from the source: change them there. ',
		canChange(access) &&
			(access.isEnabled
				? button('Disable authentication', () => actions.disableAuth(access))
				: button('Enable authentication', () => actions.enableAuth(access))),
	);

const renderList = (title, addButton, items) =>
	h(
		'section',
		{},
		h('div', { class: 'title' }, h('h2', {}, title), addButton),
		items.length ? h('ul', { class: 'rbac' }, items) : empty(`There are no ${title.toLowerCase()}.`),
	);

const renderItem = (name, details, buttons) =>
	h('li', { key: name }, h('strong', {}, formatName(name)), h('div', {}, details), buttons && h('div', { class: 'actions' }, buttons));

const revokeButton = (label, onclick) => h('button', { class: 'quiet', 'aria-label': label, title: label, onclick }, '×');

function renderUser(access, name) {
	const roles = access.users.get(name);
	const renderTag = (role) =>
		h(
			'span',
			{ key: role, class: 'tag' },
			formatName(role),
			canChange(access) &&
				!isRequired(access, name, role) &&
				revokeButton(`Revoke the role ${role} from ${name}`, () => actions.revokeRole(access, name, role)),
		);
	const permissions = (roles.includes('root') ? ['root'] : roles).flatMap((role) => describeRole(access, role));
	return renderItem(
		name,
		[
			paragraph(roles.length ? roles.map(renderTag) : muted('no roles, no permissions')),
			permissions.map((text) => paragraph(text)),
			access.passwordless.includes(name) && paragraph(muted('no password; logs in only with a certificate')),
		],
		canChange(access) && [
			button('Grant role', () => actions.grantRole(access, name), 'quiet'),
			cluster().isFromInit && button('New certificate', () => giveAccess(access, name), 'quiet'),
			!access.passwordless.includes(name) && button('Change password', () => actions.changePassword(access, name), 'quiet'),
			!isRequired(access, name) && button('Delete', () => actions.deleteUser(access, name), 'quiet destructive'),
		],
	);
}

function renderRole(access, role) {
	if (role === 'root') return renderItem(role, paragraph('full access'), null);
	const grants = access.roles.get(role);
	const renderGrant = (grant) =>
		h(
			'p',
			{ key: describeGrant(grant) },
			describeGrant(grant),
			canChange(access) && revokeButton('Revoke this permission', () => actions.revokePermission(access, role, grant)),
		);
	return renderItem(
		role,
		grants.length ? grants.map(renderGrant) : paragraph(muted('no permissions')),
		canChange(access) && [
			button('Grant permission', () => actions.grantPermission(access, role), 'quiet'),
			button('Delete', () => actions.deleteRole(access, role), 'quiet destructive'),
		],
	);
}
