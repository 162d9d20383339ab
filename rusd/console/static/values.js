// Renders values as YAML, JSON, text or a hex dump, and the diff of two values.

import { call } from './api.js';
import { h } from './dom.js';
import { decodeText } from './format.js';

const MAX_HIGHLIGHTED_CHARS = 100000;
const LAZY_CHUNK_CHARS = 20000; // the rest of a value is laid out in chunks of this size
const MAX_JSON_INDENT = 60;
const MAX_DIFF_LINES = 2000;
const MAX_DIFF_LINE_CHARS = 2000;

// Sets `yaml` on the entries that are Kubernetes objects; the member converts them. Returns whether there were any.
export async function loadYaml(entries) {
	let size = 0;
	const objects = entries.filter(
		({ value, yaml }) => yaml === undefined && /^(k8s\0|\{"apiVersion")/.test(value) && (size += value.length) < 250000,
	);
	if (!objects.length) return false;
	const { texts = [] } = await call('insight/yaml', { values: objects.map(({ value }) => btoa(value)) });
	// managedFields is often longer than the rest of the object, and kubectl hides it too.
	const managed = /^  managedFields:\n(?:  [- ].*\n)*/m;
	objects.forEach((entry, index) => {
		entry.yaml = (texts[index] || '').replace(managed, '  # managedFields are not shown\n') || null;
		entry.formats = null;
	});
	return true;
}

// Returns the formats that apply to a value, best first: [[name, format], …]. `format()` returns the text.
export function formatsOf(entry) {
	if (entry.formats) return entry.formats;
	const { value, yaml } = entry,
		formats = [],
		text = decodeText(value);
	if (yaml) formats.push(['YAML', () => yaml]);
	if (text !== null) {
		if (jsonErrorOf(text) === null) formats.push(['JSON', memoize(() => indentJson(text))]);
		formats.push(['Text', () => text]);
	}
	formats.push(['Hex', memoize(() => hexDump(value))]);
	return (entry.formats = formats);
}
export const formatValue = (entry) => formatsOf(entry)[0][1]();

function memoize(compute) {
	let text;
	return () => (text ??= compute());
}

// Returns why `text` is not a JSON object or array, or null if it is one.
export function jsonErrorOf(text) {
	if (!/^\ufeff?\s*[[{]/.test(text)) return 'it does not start with { or [';
	try {
		JSON.parse(text.replace(/^\ufeff/, ''));
		return null;
	} catch (error) {
		return error.message;
	}
}

// Indents JSON without parsing it, because JSON.parse would round large numbers.
export function indentJson(text) {
	const out = [];
	let depth = 0;
	const newline = () => out.push('\n', '  '.repeat(Math.min(depth, MAX_JSON_INDENT)));
	const tokens = /[[{](?:\s*[\]}])?|[\]},:]|"|[^\s[\]{},:"]+/g;
	for (let match = tokens.exec(text); match; match = tokens.exec(text)) {
		const [token] = match;
		if (token === '"') {
			let end = match.index + 1;
			while (text[end] !== '"') end += text[end] === '\\' ? 2 : 1;
			out.push(text.slice(match.index, end + 1));
			tokens.lastIndex = end + 1;
		} else if (token === '{' || token === '[') {
			out.push(token);
			depth += 1;
			newline();
		} else if (token === '}' || token === ']') {
			depth -= 1;
			newline();
			out.push(token);
		} else if (token === ',') {
			out.push(token);
			newline();
		} else out.push(token === ':' ? ': ' : token.replace(/\s/g, ''));
	}
	return out.join('');
}

function hexDump(value) {
	const lines = [],
		paneWidth = innerWidth > 760 ? 0.6 * innerWidth : innerWidth, // on wide screens the tree takes the rest
		bytesPerLine = paneWidth < 600 ? 8 : 16;
	for (let position = 0; position < value.length; position += bytesPerLine) {
		const part = value.slice(position, position + bytesPerLine);
		let codes = '';
		for (let index = 0; index < part.length; index += 1)
			codes += `${part.charCodeAt(index).toString(16).padStart(2, '0')} `;
		lines.push(
			`${position.toString(16).padStart(6, '0')}  ${codes.padEnd(3 * bytesPerLine)} ${part.replace(/[^\x20-\x7e]/g, '·')}`,
		);
	}
	return lines.join('\n');
}

const JSON_TOKENS = /("(?:[^"\\]|\\.)*")(\s*:)?|\b(true|false|null)\b|-?\d[\d.eE+-]*/g;
const YAML_LINE = /^(\s*(?:- )*)((?:"(?:[^"\\]|\\.)*"|[^\s"'#-][^#]*?):(?= |$))?(.*)$/;

// Returns the children of a `pre` for a text. The start is syntax-highlighted; the browser lays out the rest lazily.
export function renderText(formatName, text) {
	if (text.length <= MAX_HIGHLIGHTED_CHARS) return highlight(formatName, text);
	const first = nextLineStart(text, MAX_HIGHLIGHTED_CHARS);
	const parts = [h('div', {}, highlight(formatName, text.slice(0, first).replace(/\n$/, '')))];
	for (let position = first; position < text.length;) {
		const end = nextLineStart(text, position + LAZY_CHUNK_CHARS);
		parts.push(h('div', { class: 'lazy' }, text.slice(position, end).replace(/\n$/, '')));
		position = end;
	}
	return parts;
}

// Returns the index after the first newline at or after `from`.
function nextLineStart(text, from) {
	const end = text.indexOf('\n', from);
	return end < 0 ? text.length : end + 1;
}

function highlight(formatName, text) {
	const token = (kind, content) => h('span', { class: kind }, content);
	if (formatName === 'YAML') {
		return text.split('\n').flatMap((line) => {
			const [, indent, field, rest] = line.match(YAML_LINE);
			const kind = /^\s*["']/.test(rest)
				? 'string'
				: /^\s*(true|false|null|-?\d[\d.]*)$/.test(rest)
					? 'number'
					: /^\s*#/.test(rest)
						? 'comment'
						: '';
			return [indent, field && token('name', field), kind ? token(kind, rest) : rest, '\n'];
		});
	}
	if (formatName !== 'JSON') return [text];
	const out = [];
	let position = 0;
	for (const match of text.matchAll(JSON_TOKENS)) {
		out.push(text.slice(position, match.index), token(match[2] ? 'name' : match[1] ? 'string' : 'number', match[0]));
		position = match.index + match[0].length;
	}
	return [...out, text.slice(position)];
}

// Prepares a text for a textarea, which normalizes line endings and hides a byte order mark. `restore` undoes that
// after editing: each line keeps its ending, and new lines get that of the first line.
export function prepareEdit(text) {
	const bom = text.startsWith('\ufeff') ? '\ufeff' : '',
		normalized = text.slice(bom.length).replace(/\r\n?/g, '\n');
	const restore = (edited) => {
		if (edited === normalized) return text;
		if (!text.includes('\r')) return bom + edited;
		const endings = text.match(/\r\n?|\n/g),
			out = [];
		let oldIndex = 0,
			freedEndings = []; // the endings of removed lines, reused for their replacements
		for (const [sign, line] of diffLines(normalized.split('\n'), edited.split('\n'))) {
			if (sign !== '+') freedEndings = sign === ' ' ? [endings[oldIndex]] : [...freedEndings, endings[oldIndex]];
			if (sign !== '+') oldIndex += 1;
			if (sign !== '-') out.push(line, freedEndings.shift() ?? endings[0]);
		}
		return bom + out.slice(0, -1).join('');
	};
	return { text: normalized, restore };
}

// Diffs two arrays of lines by their longest common subsequence. Returns [[' ' | '-' | '+', line], …].
function diffLines(a, b) {
	let start = 0,
		endA = a.length,
		endB = b.length;
	while (start < endA && start < endB && a[start] === b[start]) start += 1;
	while (endA > start && endB > start && a[endA - 1] === b[endB - 1]) {
		endA -= 1;
		endB -= 1;
	}
	const out = a.slice(0, start).map((line) => [' ', line]),
		n = endA - start,
		m = endB - start;
	if (n * m > 4e6) {
		for (let position = start; position < endA; position += 1) out.push(['-', a[position]]);
		for (let position = start; position < endB; position += 1) out.push(['+', b[position]]);
	} else {
		const longest = Array.from({ length: n + 1 }, () => new Uint32Array(m + 1));
		for (let i = n - 1; i >= 0; i -= 1) {
			for (let j = m - 1; j >= 0; j -= 1) {
				longest[i][j] =
					a[start + i] === b[start + j] ? longest[i + 1][j + 1] + 1 : Math.max(longest[i + 1][j], longest[i][j + 1]);
			}
		}
		for (let i = 0, j = 0; i < n || j < m;) {
			if (i < n && j < m && a[start + i] === b[start + j]) {
				out.push([' ', a[start + i]]);
				i += 1;
				j += 1;
			} else if (i < n && (j === m || longest[i + 1][j] >= longest[i][j + 1])) {
				out.push(['-', a[start + i]]);
				i += 1;
			} else {
				out.push(['+', b[start + j]]);
				j += 1;
			}
		}
	}
	return [...out, ...a.slice(endA).map((line) => [' ', line])];
}

// Renders the diff of two texts with three lines of context, truncated to a readable size.
export function renderDiff(before, after) {
	const lines = diffLines(...[before, after].map((text) => text.replace(/\n$/, '').split('\n'))),
		out = [];
	let last = -1; // the index of the last rendered line
	for (let position = 0; position < lines.length && out.length < MAX_DIFF_LINES; position += 1) {
		if (lines[position][0] === ' ') continue;
		const from = Math.max(last + 1, position - 3);
		if (last >= 0 && from > last + 1) out.push(h('span', { class: 'gap' }, '  ⋯\n'));
		last = position;
		while (last + 1 < lines.length && last < position + 3 && lines[last + 1][0] === ' ') last += 1;
		for (const [sign, line] of lines.slice(from, last + 1))
			out.push(
				h(
					'span',
					{ class: { '-': 'removed', '+': 'added', ' ': 'same' }[sign] },
					`${sign} ${line.slice(0, MAX_DIFF_LINE_CHARS)}\n`,
				),
			);
	}
	if (!out.length) return h('p', { class: 'muted' }, 'No difference.');
	if (out.length >= MAX_DIFF_LINES) out.push(h('span', { class: 'gap' }, '  (truncated)'));
	return h('pre', { class: 'diff', tabindex: 0 }, out);
}
