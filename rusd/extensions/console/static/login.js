// The login page. It replaces every other page while the cluster requires a login.

import { ApiError, fetchHealth, fetchToken, ifRefused, UNAVAILABLE } from './api.js';
import { renderField } from './dialog.js';
import { h, redraw } from './dom.js';
import { fetchAuthStatus } from './permissions.js';
import { Resource } from './resource.js';
import { beginLogin, continueWithoutLogin, login } from './session.js';
import { headline, paragraph } from './widgets.js';

const LEARNER_TEXT = 'this member is a learner, which accepts no logins. Use the console of a voting member';

export class LoginPage {
	values = { name: '', password: '' };
	failure = '';
	isSending = false;

	constructor(signal) {
		this.hasLeader = new Resource(signal, 2000, async (_, request) => {
			const { reason } = await fetchHealth();
			if (reason?.startsWith('RAFT NO LEADER')) return false;
			const { isEnabled } = await fetchAuthStatus().catch((error) => {
				if (/not supported for learner/.test(error.message)) throw new ApiError(LEARNER_TEXT, UNAVAILABLE);
				return ifRefused({ isEnabled: true })(error);
			});
			if (!isEnabled && !request.aborted) continueWithoutLogin();
			return true;
		});
	}

	async submit(event) {
		event.preventDefault();
		const { name, password } = this.values;
		Object.assign(this, { failure: '', isSending: true });
		try {
			beginLogin(name, password, await fetchToken(name, password));
		} catch (error) {
			if (!(error instanceof ApiError)) throw error;
			Object.assign(this, { failure: error.sentence, isSending: false });
			redraw();
		}
	}

	view() {
		const { value: hasLeader, error } = this.hasLeader;
		const lacksQuorum = hasLeader === false && !error;
		const ondraw = (form) => document.activeElement === document.body && form.querySelector('input').focus();
		return h(
			'form',
			{ class: 'form login', 'aria-label': 'Log in', onsubmit: (event) => this.submit(event), ondraw },
			headline(lacksQuorum ? 'No quorum' : 'Log in'),
			paragraph(
				lacksQuorum
					? 'This member has no leader, and a login needs one. Restart or reconnect the other members, or try their consoles.'
					: login.expiredName
						? 'Your session has ended. Log in again to continue.'
						: 'This cluster requires authentication. You stay logged in until you log out or close this tab.',
			),
			renderField(this.values, { name: 'name', label: 'Username', required: true, autocomplete: 'username' }),
			renderField(this.values, { name: 'password', label: 'Password', type: 'password', autocomplete: 'current-password' }),
			h('p', { class: 'error', role: 'alert' }, this.failure || error?.sentence),
			h('footer', {}, h('button', { class: 'primary', disabled: lacksQuorum || error?.message === LEARNER_TEXT || this.isSending }, 'Log in')),
		);
	}
}
