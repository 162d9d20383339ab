// A textarea that changes only the bytes that were typed or pasted.
//
// A browser turns every line end in a textarea into LF, and would show a byte order mark as an invisible character. So
// the editor keeps both aside, and follows each edit to know which line ends remain.

import { commonEnds } from '../diff.js';
import { h } from '../dom.js';
import { formatCount } from '../format.js';
import { button } from '../widgets.js';

const LINE_END = /\r\n?|\n/g;
const LINE_END_NAMES = { '\r\n': 'CRLF', '\n': 'LF', '\r': 'CR' };
const lineEndsOf = (text) => text.match(LINE_END) ?? [];

export class Editor {
	#lineEndsByText = new Map(); // of earlier texts, for undo and redo
	#paste = null;
	#usualLineEnd = '\n'; // outlasts the deletion of the last line end

	constructor(original) {
		this.original = original;
		this.bom = original.startsWith('\ufeff') ? '\ufeff' : '';
		this.text = original.slice(this.bom.length).replace(LINE_END, '\n'); // as the textarea has it
		this.lineEnds = lineEndsOf(original); // the real line end of each LF in `text`
	}

	get value() {
		let index = 0;
		return this.bom + this.text.replace(/\n/g, () => this.lineEnds[index++]);
	}

	get isEdited() {
		return this.value !== this.original;
	}

	// Replaces text[start:end] with `inserted`. Its line ends are `pasted`, or else those of the lines that it replaces.
	splice(start, end, inserted, pasted = []) {
		const { text, lineEnds } = this;
		const first = lineEndsOf(text.slice(0, start)).length;
		const removed = lineEnds.slice(first, first + lineEndsOf(text.slice(start, end)).length);
		this.#usualLineEnd = lineEnds[first] ?? lineEnds.at(-1) ?? this.#usualLineEnd;
		const added = lineEndsOf(inserted).map((_, index) => pasted[index] ?? removed[index] ?? this.#usualLineEnd);
		if (removed.length || added.length) this.#lineEndsByText.set(text, lineEnds);
		this.lineEnds = [...lineEnds.slice(0, first), ...added, ...lineEnds.slice(first + removed.length)];
		this.text = text.slice(0, start) + inserted + text.slice(end);
	}

	// The browser would put LF on the clipboard for every line end.
	onCopy(event) {
		const { selectionStart: start, selectionEnd: end } = event.target;
		if (start === end) return;
		let index = lineEndsOf(this.text.slice(0, start)).length;
		const selected = this.text.slice(start, end).replace(/\n/g, () => this.lineEnds[index++]);
		event.clipboardData.setData('text/plain', selected);
		event.preventDefault();
		if (event.type === 'cut') document.execCommand('delete'); // the only deletion that can be undone
	}

	// Only this event has the pasted line ends. The input event that follows applies them.
	onPaste({ target, clipboardData }) {
		const pasted = clipboardData.getData('text/plain');
		this.#paste = [target.selectionStart, target.selectionEnd, pasted.replace(LINE_END, '\n'), lineEndsOf(pasted)];
	}

	onInput({ target: { value, selectionEnd }, inputType }) {
		if (inputType === 'insertFromPaste') this.splice(...this.#paste);
		const earlier = inputType?.startsWith('history') && this.#lineEndsByText.get(value);
		// Among equal characters, such as empty lines, only the caret tells where the edit was.
		const [start, end] = commonEnds(this.text, value, Math.max(0, selectionEnd - Math.max(0, value.length - this.text.length)));
		if (value !== this.text) this.splice(start, this.text.length - end, value.slice(start, value.length - end));
		if (earlier) this.lineEnds = earlier;
	}

	view({ autofocus }) {
		const counts = Object.entries(LINE_END_NAMES)
			.map(([end, name]) => [this.lineEnds.filter((each) => each === end).length, name])
			.filter(([count]) => count);
		return h(
			'div',
			{ class: 'field' },
			h('label', { for: 'field-value' }, 'Value'),
			h(
				'textarea',
				{
					id: 'field-value',
					rows: 6,
					spellcheck: 'false',
					autofocus,
					oncopy: (event) => this.onCopy(event),
					oncut: (event) => this.onCopy(event),
					onpaste: (event) => this.onPaste(event),
					oninput: (event) => this.onInput(event),
				},
				this.text, // the default value, which only a new textarea shows
			),
			counts.some(([, name]) => name !== 'LF') &&
				h(
					'small',
					{},
					`Line ends: ${counts.map(([count, name]) => `${formatCount(count)} ${name}`).join(', ')}. `,
					button('Convert to LF', () => (this.lineEnds = this.lineEnds.map(() => '\n')), 'quiet'),
				),
		);
	}
}
