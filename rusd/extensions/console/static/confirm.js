// The confirmation that every action goes through. An action does what its dialog showed, or nothing.
//
// An action is an object. `data` is what it concerns, as the dialog shows it, and `values` is what the user entered.
//
//   title                    the question
//   read()                   fetches the current data
//   shown                    the data that the page showed at the click; without it, the dialog begins with `read`
//   facts(data, values)      the lines of text that must still be true when the action is applied
//   refusal(data)            why the action is impossible, if it is
//   values, isEdited()       the initial input, and whether there is other input that Escape must not discard
//   view(data, values)       the dialog's text and fields
//   label                    the submit button's text, or a function of (data, values)
//   isDangerous              makes that button red, and gives Cancel the focus
//   canForce                 after a conflict, also offers to apply it to whatever the data is by then: `values.isForced`
//   forceLabel               the text of that offer
//   apply(data, values, setProgress)   sends the request, and returns the text that reports its success
//
// On submit, the data is read again. If its facts differ, the dialog shows the difference and asks again. Where the API
// has a condition, `apply` also sends that, and throws Conflict if it fails.

import { adviceFor, ApiError, isUncertain } from './api.js';
import { closeDialog, dialogTitle, isOpen, openDialog, showToast } from './dialog.js';
import { renderDiff } from './diff.js';
import { h, redraw } from './dom.js';
import { refreshAll } from './resource.js';
import { login } from './session.js';
import { button, paragraph } from './widgets.js';

export class Conflict extends Error {}

// Input that `apply` rejects before it sends anything.
export class InputError extends Error {}

const DEFAULTS = { read: async () => null, facts: () => [], refusal: () => '', values: {}, isEdited: () => false };
let requestsInFlight = 0;

// Leaving the page would lose the report of a request.
addEventListener('beforeunload', (event) => requestsInFlight && event.preventDefault());

// The second click of a double click, or an Enter key that is held down, must not confirm a plan that has just appeared.
function ignoreRepeat(event) {
	const isRepeat = event.detail > 1 || (event.repeat && event.key === 'Enter');
	if (isRepeat && event.target.matches('input, footer button')) event.preventDefault();
}

export const confirm = (action) => openDialog(new Confirmation({ ...DEFAULTS, ...action }));

class Confirmation {
	phase = 'asking'; // or 'checking', and then 'sending'
	progress = '';
	notice = null;
	hadConflict = false;
	mayHaveApplied = false; // an earlier request got no definite response

	constructor(action) {
		this.action = action;
		this.values = { ...action.values };
		this.data = action.shown;
		this.user = login.name;
		if (this.data === undefined && action.read === DEFAULTS.read) this.data = null;
		if (this.data === undefined) this.run(async () => (this.data = await action.read()));
	}

	isEdited() {
		return (
			this.action.isEdited() || Object.entries(this.values).some(([name, value]) => value !== (this.action.values[name] ?? ''))
		);
	}

	onClose() {
		if (this.phase === 'sending') showToast('The request was already sent. Its result will be shown here.');
	}

	async run(step) {
		this.phase = 'checking';
		this.notice = null;
		try {
			await step();
		} catch (error) {
			if (!(error instanceof ApiError || error instanceof InputError)) throw error;
			const mayHaveApplied = this.phase === 'sending' && isUncertain(error);
			this.mayHaveApplied ||= mayHaveApplied;
			const outcome = mayHaveApplied ? 'The request may have been applied.' : adviceFor(error) && `Nothing was done. ${adviceFor(error)}`;
			this.reportFailure([error.sentence ?? error.message, outcome].filter(Boolean).join(' '));
		} finally {
			this.phase = 'asking';
			this.progress = '';
			redraw();
		}
	}

	async submit() {
		const current = await this.action.read();
		if (!isOpen(this)) return; // canceled in time
		if (this.data === undefined)
			this.data = current; // the first read had failed
		else if (this.factsOf(current) !== this.factsOf(this.data)) this.askAgain(current);
		else await this.send();
	}

	async send({ isForced = false } = {}) {
		this.phase = 'sending';
		requestsInFlight += 1;
		redraw();
		try {
			const report = await this.action.apply(this.data, { ...this.values, isForced }, (text) => {
				this.progress = text;
				redraw();
			});
			this.phase = 'asking';
			closeDialog(this);
			if (report && login.name === this.user) showToast(report);
		} catch (error) {
			if (!(error instanceof Conflict)) throw error;
			this.phase = 'checking';
			if (isOpen(this)) this.askAgain(await this.action.read());
			else this.reportFailure('Nothing was done, because another client made a change first.');
		} finally {
			requestsInFlight -= 1;
			refreshAll();
		}
	}

	factsOf(data) {
		return `${this.action.facts(data, this.values).join('\n')}\n`;
	}

	askAgain(current) {
		const text = this.mayHaveApplied
			? 'This has changed since it was shown, possibly through your previous request.'
			: 'This has changed since it was shown, so nothing was done.';
		this.setNotice(
			h('p', { class: 'error' }, `${text} Review the change:`),
			renderDiff(this.factsOf(this.data), this.factsOf(current)),
		);
		this.data = current;
		this.hadConflict = true;
	}

	reportFailure(text) {
		if (isOpen(this)) this.setNotice(h('p', { class: 'error' }, text));
		else if (login.name === this.user) showToast(`${this.action.title.replace(/\?$/, '')}: ${text}`, { isFailure: true });
	}

	// The notice is described once, so `ondraw` scrolls to it only when it appears.
	setNotice(...children) {
		this.notice = h('div', { role: 'alert', ondraw: (element) => element.scrollIntoView({ block: 'nearest' }) }, children);
	}

	view() {
		const { action, data, values, phase } = this;
		const hasData = data !== undefined;
		const refusal = hasData && action.refusal(data);
		const label = !hasData ? 'Retry' : refusal || typeof action.label === 'string' ? action.label : action.label(data, values);
		const onsubmit = (event) => {
			event.preventDefault();
			if (this.phase === 'asking' && !refusal) this.run(() => this.submit());
		};
		const force = (event) => event.detail < 2 && this.phase === 'asking' && this.run(() => this.send({ isForced: true }));
		const busyText = phase !== 'asking' && (this.progress || (phase === 'sending' ? 'Sending…' : 'Checking…'));
		return h(
			'form',
			{ class: 'form', onsubmit, onclick: ignoreRepeat, onkeydown: ignoreRepeat },
			dialogTitle(action.title),
			this.notice,
			refusal ? h('p', {}, refusal) : hasData && h('div', { class: 'body' }, action.view(data, values)),
			action.canForce &&
				this.hadConflict &&
				!refusal &&
				paragraph(button(action.forceLabel ?? 'Proceed even if it changes again', force, 'destructive')),
			h(
				'footer',
				{},
				h(
					'button',
					{ type: 'button', class: 'quiet', autofocus: action.isDangerous, onclick: () => closeDialog(this) },
					phase === 'sending' || refusal ? 'Close' : 'Cancel',
				),
				!refusal &&
					h(
						'button',
						{ class: action.isDangerous ? 'danger' : 'primary', 'aria-disabled': busyText && 'true' },
						busyText || label,
					),
			),
		);
	}
}
