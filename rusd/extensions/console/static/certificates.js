// Has a cluster from `rusd init` certify a key. The key is made in this page, and no member ever sees it.

import { ApiError, call, PERMISSION_DENIED } from './api.js';
import { toBytes, toUint8Array } from './bytes.js';
import { login } from './session.js';
import { formatCommand } from './shell.js';

const fromBuffer = (buffer) => String.fromCharCode(...new Uint8Array(buffer));
const toPem = (label, buffer) => `-----BEGIN ${label}-----\n${btoa(fromBuffer(buffer)).replace(/.{1,64}/g, '$&\n')}-----END ${label}-----\n`;

function explainDenial(error) {
	if (error.code !== PERMISSION_DENIED) throw error;
	const command = formatCommand('rusd cert console', {}, toBytes(login.name));
	const advice = login.name ? `Import the one from “${command}”` : 'Enable authentication, and import the one from “rusd cert console”';
	throw new ApiError(`this browser’s certificate may not do that. ${advice}, or run the command below`, error.code);
}

// Returns the response of Pki.Issue, and the `privateKey`.
async function issue(request) {
	const { publicKey, privateKey } = await crypto.subtle.generateKey({ name: 'ECDSA', namedCurve: 'P-256' }, true, ['sign']);
	const pem = toPem('PUBLIC KEY', await crypto.subtle.exportKey('spki', publicKey));
	return { ...(await call('pki/issue', { ...request, public_key: pem }).catch(explainDenial)), privateKey };
}

// Returns the `endpoints`, and the `files` that `rusd cert issue` would write, as [[name, text], …].
export async function issueCertificate(name) {
	const { ca, certificate, endpoints, privateKey } = await issue({ kind: 'USER', name, lifetime_s: 365 * 86400 });
	const key = toPem('PRIVATE KEY', await crypto.subtle.exportKey('pkcs8', privateKey));
	return { endpoints, files: [['rusd-ca.crt', ca], [`${name}.crt`, certificate], [`${name}.key`, key]] };
}

// Returns a token for `rusd join`, in the format of rusd/pki/token.py.
export async function issueJoinToken() {
	const { ca_digest: digest, record, certificate, privateKey } = await issue({ kind: 'INVITATION', lifetime_s: 3600 });
	const { d } = await crypto.subtle.exportKey('jwk', privateKey);
	const scalar = atob(d.replaceAll('-', '+').replaceAll('_', '/'));
	const url = toBytes(record.holder);
	const der = atob(certificate.split('-----')[2]);
	const body = atob(digest) + scalar + String.fromCharCode(url.length >> 8, url.length & 255) + url + der;
	const checksum = fromBuffer(await crypto.subtle.digest('SHA-256', toUint8Array(body))).slice(0, 4);
	return `rusd1_${btoa(body + checksum).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '')}`;
}
