// The actions on users, roles and authentication. Each gets the `shown` result of `fetchAccess`.

import { call, setPassword } from '../api.js';
import { formatName, parseKey, prefixRange, toBytes } from '../bytes.js';
import { confirm, InputError } from '../confirm.js';
import { renderField } from '../dialog.js';
import { login } from '../session.js';
import { formatCommand, renderCommand } from '../shell.js';
import { cluster } from '../status.js';
import { paragraph, warning } from '../widgets.js';
import { describeGrant, describeRange, describeRole, fetchAccess, GRANT_TYPES, holdersOf, listNames } from './model.js';

export const NAME_FIELD = { name: 'name', label: 'Name', required: true };
const PASSWORD_FIELD = { name: 'password', label: 'Password', type: 'password', required: true, autocomplete: 'new-password' };

export const userFacts = ({ users }, name) => [
	users.has(name) ? `roles of ${formatName(name)}: ${listNames(users.get(name))}` : 'no such user',
];
const roleFacts = (access, role) =>
	access.roles.has(role)
		? [`users of ${formatName(role)}: ${listNames(holdersOf(access, role))}`, ...describeRole(access, role)]
		: ['no such role'];

const about = (shown, facts) => ({ shown, read: () => fetchAccess(shown), facts });
const aboutUser = (shown, name) => ({
	...about(shown, (access) => userFacts(access, name)),
	refusal: ({ users }) => !users.has(name) && 'The user no longer exists.',
});
const aboutRole = (shown, role) => ({
	...about(shown, (access) => roleFacts(access, role)),
	refusal: ({ roles }) => !roles.has(role) && 'The role no longer exists.',
});

export function checkName(name) {
	if (name !== name.trim()) throw new InputError('The name must not begin or end with a space.');
	return name;
}

// A password cannot be seen, so it is typed twice.
const renderPasswordFields = (values, label = 'Password') => [
	renderField(values, { ...PASSWORD_FIELD, label }),
	renderField(values, { ...PASSWORD_FIELD, name: 'confirmation', label: 'Confirm password' }),
];

function checkPassword({ password, confirmation }) {
	if (password !== confirmation) throw new InputError('The passwords do not match.');
	return password;
}

export const addUser = () =>
	confirm({
		title: 'Add a user',
		label: 'Add',
		view: (_, values) => [
			renderField(values, NAME_FIELD),
			renderPasswordFields(values),
			cluster().isFromInit && [
				paragraph('A password alone cannot connect to this cluster. Give an application a certificate with Issue certificate, and a browser with:'),
				renderCommand(formatCommand('rusd cert issue', { browser: true }, toBytes(values.name) || 'NAME')),
			],
		],
		apply: (_, values) =>
			call('auth/user/add', { name: checkName(values.name), password: checkPassword(values) }).then(() => 'User added.'),
	});

export const changePassword = (shown, name) =>
	confirm({
		...aboutUser(shown, name),
		title: `Change the password of ${formatName(name)}`,
		label: 'Change',
		view: (_, values) => [paragraph('This invalidates the user’s existing tokens.'), renderPasswordFields(values)],
		apply: (_, values) => setPassword(name, checkPassword(values)).then(() => 'Password changed.'),
	});

export const deleteUser = (shown, name) =>
	confirm({
		...aboutUser(shown, name),
		title: `Delete the user ${formatName(name)}?`,
		label: 'Delete',
		isDangerous: true,
		view: ({ users }) => [
			paragraph(`Its tokens become invalid immediately. Its roles: ${listNames(users.get(name))}.`),
			cluster().isFromInit &&
				paragraph('Its certificates are revoked, and their connections closed. A new user of the same name needs new ones.'),
			name === login.name && warning('This is your own user. You will lose your access to this console.'),
		],
		apply: () => call('auth/user/delete', { name }).then(() => 'User deleted.'),
	});

// The root role can be granted before it has been created.
const grantableRoles = ({ users, roles }, user) =>
	[...new Set([...roles.keys(), 'root'])].filter((role) => !users.get(user)?.includes(role));

export const grantRole = (shown, user) =>
	confirm({
		...aboutUser(shown, user),
		title: `Grant a role to ${formatName(user)}`,
		label: 'Grant',
		values: { role: '' },
		facts: (access, { role }) => [...userFacts(access, user), ...describeRole(access, role)],
		view: (access, values) => [
			renderField(values, {
				name: 'role',
				label: 'Role',
				required: true,
				options: [['', 'Choose a role'], ...grantableRoles(access, user).map((role) => [role, formatName(role)])],
			}),
			describeRole(access, values.role).map((text) => (values.role === 'root' ? warning : paragraph)(text)),
		],
		apply: (_, { role }) => call('auth/user/grant', { user, role }).then(() => 'Role granted.'),
	});

export const revokeRole = (shown, name, role) =>
	confirm({
		...aboutUser(shown, name),
		title: `Revoke the role ${formatName(role)} from ${formatName(name)}?`,
		label: 'Revoke',
		isDangerous: true,
		facts: (access) => [...userFacts(access, name), ...describeRole(access, role)],
		view: (access) => [
			paragraph('The user loses the role’s permissions, unless another role grants them.'),
			describeRole(access, role).map((text) => paragraph(text)),
		],
		apply: () => call('auth/user/revoke', { name, role }).then(() => 'Role revoked.'),
	});

export const addRole = () =>
	confirm({
		title: 'Add a role',
		label: 'Add',
		view: (_, values) => [
			paragraph('A role is a set of permissions on key ranges. You grant roles to users.'),
			renderField(values, NAME_FIELD),
		],
		apply: (_, { name }) => call('auth/role/add', { name: checkName(name) }).then(() => 'Role added.'),
	});

export const deleteRole = (shown, role) =>
	confirm({
		...aboutRole(shown, role),
		title: `Delete the role ${formatName(role)}?`,
		label: 'Delete',
		isDangerous: true,
		view: (access) => [
			paragraph(`Users who lose its permissions: ${listNames(holdersOf(access, role))}.`),
			describeRole(access, role).map((text) => paragraph(text)),
		],
		apply: () => call('auth/role/delete', { role }).then(() => 'Role deleted.'),
	});

function parseGrant({ key: text, scope, type }) {
	const { key, range_end: end } = scope === 'key' ? { key: parseKey(text), range_end: '' } : prefixRange(parseKey(text));
	return { type, key, end };
}

// A role has one permission for each range, so a grant replaces that of the same range.
function replacedGrant(grants, values) {
	const { type, key, end } = parseGrant(values);
	return grants.find((each) => (each.key || '\0') === key && each.end === end && each.type !== type);
}

const SCOPES = [
	['prefix', 'all keys with this prefix'],
	['key', 'this key only'],
];

export const grantPermission = (shown, name) =>
	confirm({
		...aboutRole(shown, name),
		title: `Grant a permission to ${formatName(name)}`,
		label: ({ roles }, values) => (replacedGrant(roles.get(name), values) ? 'Replace' : 'Grant'),
		values: { key: '', scope: 'prefix', type: 'READ' },
		view: ({ roles }, values) => {
			const replaced = replacedGrant(roles.get(name), values);
			const isOneKey = values.scope === 'key';
			return [
				renderField(values, {
					name: 'key',
					label: 'Key or prefix',
					required: isOneKey,
					hint: !isOneKey && 'Leave empty for all keys.',
				}),
				renderField(values, { name: 'scope', label: 'Scope', options: SCOPES }),
				renderField(values, { name: 'type', label: 'Permission', options: Object.entries(GRANT_TYPES) }),
				replaced && warning(`This replaces the role’s permission to ${GRANT_TYPES[replaced.type]} ${describeRange(replaced)}.`),
			];
		},
		apply: async (_, values) => {
			const { type, key, end } = parseGrant(values);
			await call('auth/role/grant', { name, perm: { permType: type, key: btoa(key), range_end: btoa(end) } });
			return 'Permission granted.';
		},
	});

export const revokePermission = (shown, role, { key, end }) =>
	confirm({
		...aboutRole(shown, role),
		title: `Revoke this permission from ${formatName(role)}?`,
		label: 'Revoke',
		isDangerous: true,
		view: (access) => [
			access.roles.get(role).map((each) => each.key === key && each.end === end && paragraph(describeGrant(each))),
			paragraph(`Users who lose it, unless another role grants it: ${listNames(holdersOf(access, role))}.`),
		],
		apply: () => call('auth/role/revoke', { role, key: btoa(key), range_end: btoa(end) }).then(() => 'Permission revoked.'),
	});

export const disableAuth = (shown) =>
	confirm({
		...about(shown, ({ isEnabled }) => [`authentication is ${isEnabled ? 'enabled' : 'disabled'}`]),
		title: 'Disable authentication?',
		label: 'Disable',
		isDangerous: true,
		refusal: ({ isEnabled }) => !isEnabled && 'Authentication is already disabled.',
		view: () => paragraph('Any client that can connect will have full access. Users and roles are kept.'),
		apply: () => call('auth/disable').then(() => 'Authentication disabled.'),
	});

const hasRoot = ({ users }) => users.get('root')?.includes('root');

async function setUpRoot({ users, roles }, values) {
	const password = checkPassword(values);
	await call(users.has('root') ? 'auth/user/changepw' : 'auth/user/add', { name: 'root', password });
	if (!roles.has('root')) await call('auth/role/add', { name: 'root' });
	await call('auth/user/grant', { user: 'root', role: 'root' });
}

export const enableAuth = (shown) =>
	confirm({
		...about(shown, (access) => [`authentication is ${access.isEnabled ? 'enabled' : 'disabled'}`, ...userFacts(access, 'root')]),
		title: 'Enable authentication?',
		label: (access) => (access.users.has('root') ? 'Enable' : 'Create root and enable'),
		isDangerous: true,
		refusal: ({ isEnabled }) => isEnabled && 'Authentication is already enabled.',
		view: (access, values) => [
			paragraph('Unauthenticated clients will be rejected, including this console.'),
			!hasRoot(access) && [
				paragraph('Authentication requires the user root with the root role, which has full access.'),
				access.users.has('root') && warning('The existing user root gets that role, and its password is replaced.'),
				renderPasswordFields(values, 'Root password'),
			],
		],
		apply: async (access, values) => {
			if (!hasRoot(access)) await setUpRoot(access, values);
			await call('auth/enable');
			return 'Authentication enabled.';
		},
	});
