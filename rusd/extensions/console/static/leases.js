// The Leases page: each lease with its remaining TTL, or one lease with all its keys.

import { ApiError, call, PERMISSION_DENIED, UNAVAILABLE } from './api.js';
import { formatKey } from './bytes.js';
import { confirm } from './confirm.js';
import { renderField } from './dialog.js';
import { h } from './dom.js';
import { formatCount, formatDuration, formatLeaseId, parseLeaseId, pluralize } from './format.js';
import { TTL_FIELD } from './keys/actions.js';
import { fetchLease, secondsLeft } from './kv.js';
import { acceptsWrites, canCreate, canWrite } from './permissions.js';
import { Resource, show } from './resource.js';
import { cluster, requireLeader } from './status.js';
import { button, empty, headline, keyLink, leaseLink, muted, Pager, paragraph, renderKeyList } from './widgets.js';

const LEASES_PER_PAGE = 50;
const KEYS_PER_PAGE = 500;
const KEYS_PER_ROW = 5;

const fetchWithKeys = (id) => fetchLease(id, { withKeys: true });

async function loadLeases(pager) {
	const { leases = [] } = await call('lease/leases').catch((error) => {
		if (error.code !== PERMISSION_DENIED) throw error;
		throw new ApiError('permission denied: some leases have keys that you cannot read, so only root can list leases', error.code);
	});
	const listed = await Promise.all(pager.slice(leases).map(({ ID }) => fetchWithKeys(ID)));
	return { count: leases.length, listed: listed.filter(Boolean) };
}

export class LeasesPage {
	constructor(signal) {
		this.signal = signal;
	}

	// `path` is a lease's ID, or empty for the list.
	navigate(path) {
		const id = parseLeaseId(path);
		this.path = id ? formatLeaseId(id) : path;
		this.pager = new Pager(path ? KEYS_PER_PAGE : LEASES_PER_PAGE);
		this.data?.stop();
		this.data = new Resource(this.signal, path ? 1000 : 3000, async () => {
			requireLeader('Leases');
			if (cluster().role.lacksLeases)
				throw new ApiError('leases cannot be listed until this standby follows its source', UNAVAILABLE);
			return path ? id && fetchWithKeys(id) : loadLeases(this.pager);
		});
	}

	view() {
		if (this.path)
			return [
				headline(`Lease ${this.path}`),
				h('p', { class: 'lead' }, h('a', { href: '#/leases' }, 'All leases')),
				show(this.data, (lease) =>
					lease ? this.renderLease(lease) : empty('This lease does not exist. It may have expired or been revoked.'),
				),
			];
		const count = this.data.value?.count;
		return [
			headline(count === undefined ? 'Leases' : count ? pluralize(count, 'lease') : 'No leases'),
			h(
				'p',
				{ class: 'lead' },
				'The keys of a lease are deleted when its client stops renewing it. ',
				canCreate() && button('Grant lease', grantLease),
			),
			show(this.data, ({ listed }) => [
				h(
					'ul',
					{ class: 'leases' },
					listed.map((lease) => renderRow(lease, renderFirstKeys(lease))),
				),
				this.pager.renderMore(count, () => this.data.refresh()),
			]),
		];
	}

	renderLease(lease) {
		return [
			h('ul', { class: 'leases' }, renderRow(lease, pluralize(lease.keys.length, 'key'))),
			renderKeyList(this.pager.slice(lease.keys), keyLink),
			this.pager.renderMore(lease.keys.length),
		];
	}
}

const renderFirstKeys = ({ id, keys }) => [
	keys.slice(0, KEYS_PER_ROW).map(keyLink),
	keys.length > KEYS_PER_ROW &&
		h('a', { class: 'all', href: `#/leases/${formatLeaseId(id)}` }, `all ${formatCount(keys.length)} keys`),
	!keys.length && muted('no keys'),
];

const renderRow = (lease, keys) =>
	h(
		'li',
		{ key: lease.id },
		h('code', {}, leaseLink(lease.id)),
		h(
			'span',
			{ class: 'ttl' },
			h('progress', { max: lease.granted, value: secondsLeft(lease), 'aria-label': 'Remaining TTL' }),
			`${formatDuration(secondsLeft(lease))} of ${formatDuration(lease.granted)}`,
		),
		h('span', { class: 'lease-keys' }, keys),
		acceptsWrites() && lease.keys.every(canWrite) && button('Revoke', () => revokeLease(lease), 'quiet destructive'),
	);

const grantLease = () =>
	confirm({
		title: 'Grant a lease',
		label: 'Grant',
		view: (_, values) => [
			paragraph('The console does not renew it. To attach a key, use Set expiry on that key.'),
			renderField(values, TTL_FIELD),
		],
		apply: async (_, { ttl }) => {
			const { ID } = await call('lease/grant', { TTL: Number(ttl) });
			location.hash = `#/leases/${formatLeaseId(ID)}`;
			return 'Lease granted.';
		},
	});

function revokeLease(shown) {
	const pager = new Pager(KEYS_PER_PAGE);
	confirm({
		title: `Revoke lease ${formatLeaseId(shown.id)}?`,
		label: ({ keys }) => (keys.length ? `Revoke, and delete ${pluralize(keys.length, 'key')}` : 'Revoke'),
		isDangerous: true,
		shown,
		read: () => fetchWithKeys(shown.id),
		facts: (lease) => (lease ? [pluralize(lease.keys.length, 'key'), ...lease.keys.map(formatKey)] : ['The lease has ended.']),
		refusal: (lease) => !lease && 'The lease has already ended.',
		view: ({ keys }) => [
			paragraph(
				'The client that holds the lease must request a new one. ',
				keys.length ? 'These keys are deleted at once:' : 'It has no keys.',
			),
			renderKeyList(pager.slice(keys)),
			pager.renderMore(keys.length),
		],
		apply: ({ id }) => call('lease/revoke', { ID: id }).then(() => 'Lease revoked.'),
	});
}
