// The actions that change the membership or the leader.

import { call } from '../api.js';
import { toBytes } from '../bytes.js';
import { issueJoinToken } from '../certificates.js';
import { confirm, InputError } from '../confirm.js';
import { inform, renderField } from '../dialog.js';
import { formatMemberId, pluralize } from '../format.js';
import { login } from '../session.js';
import { formatCommand, renderCommand } from '../shell.js';
import { awaitsPromotion, cluster, failureTolerance, fetchCluster, findMember } from '../status.js';
import { paragraph, warning } from '../widgets.js';
import { referTo } from './elsewhere.js';

const memberFacts = ({ members, leader }) => [
	`leader: ${leader?.name ?? 'none'}`,
	...members.map(({ name, isLearner, status }) => `${name}: ${isLearner ? 'learner' : 'voter'}, ${status ? 'up' : 'down'}`),
];

// The part of an action that makes it depend on all members' roles, and on which of them are up.
const aboutMembers = (member) => ({
	shown: cluster(),
	read: fetchCluster,
	facts: memberFacts,
	refusal: (state) => member && !findMember(member.id, state) && `${member.name} is no longer a member.`,
});

function describeTolerance(members) {
	const voters = pluralize(countVoters(members), 'voting member');
	const tolerance = failureTolerance(members);
	if (tolerance < 0) return warning(`The cluster will have ${voters}, of which too few are up for quorum.`);
	return (tolerance ? paragraph : warning)(`The cluster will have ${voters}, and tolerate ${pluralize(tolerance, 'failure')}.`);
}

export function transferLeadership(member) {
	const { leader, local } = cluster();
	const title = `Transfer leadership to ${member.name}?`;
	if (leader !== local) return referTo(leader, title, 'move-leader', formatMemberId(member.id));
	confirm({
		...aboutMembers(member),
		title,
		label: 'Transfer',
		view: () => paragraph(`${leader.name} steps down. Requests are delayed by a few milliseconds; none is lost.`),
		apply: () => call('maintenance/transfer-leadership', { targetID: member.id }).then(() => `${member.name} is now the leader.`),
	});
}

const countVoters = (members) => members.filter(({ isLearner }) => !isLearner).length;

// Machines from `rusd join` are promoted in pairs, so that the number of voters stays odd.
export const awaitsPair = (member, { members } = cluster()) =>
	member.hasCa && awaitsPromotion(member) && members.filter(awaitsPromotion).length === 1 && countVoters(members) % 2 === 1;

export const promoteMember = (member) =>
	confirm({
		...aboutMembers(member),
		title: `Promote ${member.name} to a voting member?`,
		label: 'Promote',
		view: ({ members }) => [
			awaitsPair(member, { members }) &&
				warning('It is promoted automatically together with the next machine that joins. An even number of voters tolerates no more failures.'),
			paragraph('It will count toward quorum. Promotion is rejected until the learner has caught up.'),
			describeTolerance(members.map((each) => (each.id === member.id ? { ...each, isLearner: false } : each))),
		],
		apply: () => call('cluster/member/promote', { ID: member.id }).then(() => `${member.name} is now a voting member.`),
	});

export const removeMember = (member) =>
	confirm({
		...aboutMembers(member),
		title: `Remove ${member.name} from the cluster?`,
		label: `Remove ${member.name}`,
		isDangerous: true,
		refusal: (state) =>
			aboutMembers(member).refusal(state) ||
			(!findMember(member.id, state).isLearner &&
				countVoters(state.members) === 1 &&
				`${member.name} is the only voting member, so it cannot be removed. Promote another member first.`),
		view: ({ members, leader, local, isFromInit }) => [
			paragraph(
				members.some(({ id, status }) => id === member.id && status) && `${member.name} is running, and will exit. `,
				member.id === leader?.id && 'It is the leader, so another member will take over. ',
				isFromInit
					? 'Its machine’s certificates are revoked, so rusd’s commands there lose their access too. To use the machine again, run “rusd reset” on it, and add it as a new one.'
					: 'It cannot rejoin with its data. To use it again, delete its data directory and add it as a new member.',
			),
			member.id === local.id && warning('This member serves this page. Afterwards, use the console of another member.'),
			describeTolerance(members.filter(({ id }) => id !== member.id)),
		],
		apply: () => call('cluster/member/remove', { ID: member.id }).then(() => `Removed ${member.name}.`),
	});

export const inviteMachine = () =>
	confirm({
		title: 'Add a machine',
		label: 'Create the command',
		view: () => [
			paragraph('The command has a token, with which one machine becomes a member. Nothing changes until you run it.'),
			paragraph('The same on a member’s machine:'),
			renderCommand('rusd invite'),
		],
		apply: async () => {
			const { id } = login;
			const token = await issueJoinToken();
			if (login.id !== id) return;
			inform('Join the new machine', () => [
				paragraph('Install rusd on the new machine, and run this there. Add --address if it has several addresses.'),
				renderCommand(`rusd join ${token}`),
				warning('The token works once, within an hour. Until then, keep it as secret as root’s credentials.'),
				paragraph('New members become voters automatically, in pairs, so that the number of voters stays odd.'),
			]);
		},
	});

function checkPeerUrl(url, members) {
	if (!/^https?:\/\/[^/?#@]+:\d+$/.test(url))
		throw new InputError(`A peer URL has a scheme, a host and a port, and no path, as in ${examplePeerUrl(members)}.`);
	const owner = memberAt(url, members);
	if (owner) throw new InputError(`${owner.name} already uses this address.`);
}

const examplePeerUrl = (members) => `${members[0].peerUrls[0].startsWith('https') ? 'https' : 'http'}://10.0.0.14:2380`;

export const addMember = () =>
	confirm({
		...aboutMembers(),
		title: 'Add a member',
		label: 'Add as learner',
		view: ({ members }, values) => [
			paragraph('The next step shows the command that starts it. Promote it once it has caught up.'),
			renderField(values, { name: 'url', label: 'Peer URL', type: 'url', required: true, placeholder: examplePeerUrl(members) }),
		],
		apply: async ({ members }, { url }) => {
			checkPeerUrl(url, members);
			const { member } = await call('cluster/member/add', { peerURLs: [url], isLearner: true });
			showStartCommand({ id: member.ID, peerUrls: member.peerURLs }, members);
			return 'Member added.';
		},
	});

const addressOf = (url) => url.replace(/^\w+:\/\/|\/$/g, '').replace(/^localhost:/, '127.0.0.1:');
const memberAt = (url, members) =>
	members.find(({ clientUrls, peerUrls }) => [...clientUrls, ...peerUrls].map(addressOf).includes(addressOf(url)));

// By convention, the client port is the one below the peer port. If a member has that, the next free one is above.
function proposeClientUrl(peerUrl, members) {
	const urlAt = (offset) => peerUrl.replace(/\d+$/, (port) => Number(port) + offset).replace(/^https?:/, location.protocol);
	const offsets = [-1, ...Array.from({ length: 2 * members.length }, (_, index) => index + 1)];
	return offsets.map(urlAt).find((url) => !memberAt(url, members)) ?? '';
}

// A member cannot listen on a host name, other than localhost.
const listenUrl = (url) => url.replace(/^(https?:\/\/)(?!localhost:|[\d.]+:|\[)[^:/]+/, (_, scheme) => `${scheme}0.0.0.0`);

export function showStartCommand({ id, peerUrls }, members = cluster().members) {
	const others = members.filter((each) => each.id !== id);
	let number = others.length + 1;
	while (others.some(({ name }) => name === `m${number}`)) number += 1;
	const values = { name: `m${number}`, clientUrl: proposeClientUrl(peerUrls[0], others) };
	const owner = () => memberAt(values.clientUrl, [...others, { name: 'The peer URL', clientUrls: [], peerUrls }]);
	const nameError = () => {
		if (!/^[^,=]+$/.test(values.name.trim())) return 'The member needs a name, without a comma or an equals sign.';
		return others.some(({ name }) => name === values.name) && 'Another member has this name.';
	};
	inform('Start the new member', () => [
		renderField(values, { name: 'name', label: 'Name' }),
		renderField(values, { name: 'clientUrl', label: 'Client URL' }),
		owner() && warning(`${owner().name} already uses this address.`),
		paragraph('Run this on its machine, with any other flags that the members share:'),
		nameError() ? warning(nameError()) : renderCommand(formatStartCommand({ ...values, peerUrls }, others)),
		/https:/.test(peerUrls + values.clientUrl) &&
			warning(
				'Add the certificate flags, such as --cert-file and --peer-cert-file. ',
				cluster().isFromInit && '“rusd cert member” issues the files. If the machine has run “rusd join”, repeat that instead.',
			),
	]);
}

function formatStartCommand(member, others) {
	const flags = {
		name: member.name,
		'listen-client-urls': listenUrl(member.clientUrl),
		'advertise-client-urls': member.clientUrl,
		'listen-peer-urls': member.peerUrls.map(listenUrl).join(),
		'initial-advertise-peer-urls': member.peerUrls.join(),
		'initial-cluster': [...others, member].flatMap(({ name, peerUrls }) => peerUrls.map((url) => `${name}=${url}`)).join(),
		'initial-cluster-state': 'existing',
	};
	return formatCommand('rusd', Object.fromEntries(Object.entries(flags).map(([name, text]) => [name, toBytes(text)])));
}
