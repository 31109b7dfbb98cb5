// A value as text for reading and for editing: JSON indented, text as it is, anything else in hex.

import { hex, textOf } from './words.js'

const DEPTH_MAX = 32 // of the indentation, which would otherwise grow with the square of the size
// A string may lack its end, because a long value is cut off.
const JSON_TOKENS = /"[^"\\]*(?:\\.[^"\\]*)*"?|[{[]\s*[}\]]|[{}[\],:]|[^\s{}[\],:"]+/g

function plainText (value) {
  const text = textOf(value)
  return text === null || /[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]/.test(text) ? null : text
}

// Returns { kind, text }. `width`: bytes in a line of hex.
export function readable (value, width = 16) {
  const text = plainText(value)
  if (text === null) return { kind: 'binary', text: dump(value, width) }
  return isJson(text) ? { kind: 'JSON', text: indented(text) } : { kind: 'text', text }
}

function isJson (text) {
  try {
    return /^\s*[{[]/.test(text) && Boolean(JSON.parse(text))
  } catch {
    return false
  }
}

// Only white space changes. JSON.stringify would round large numbers and drop repeated names.
function indented (json) {
  let depth = 0
  const newLine = () => `\n${'  '.repeat(Math.min(depth, DEPTH_MAX))}`
  return json.match(JSON_TOKENS).map(token => {
    if (token === '{' || token === '[') depth++
    if (token === '}' || token === ']') depth--
    if (token === '{' || token === '[' || token === ',') return token + newLine()
    if (token === '}' || token === ']') return newLine() + token
    return token === ':' ? ': ' : token
  }).join('')
}

// Indented JSON in pieces of [style, text], for colours.
export function * pieces (json) {
  let end = 0
  for (const { 0: token, index } of json.matchAll(JSON_TOKENS)) {
    if (/^[{}[\],:]/.test(token)) continue
    yield ['', json.slice(end, index)]
    end = index + token.length
    yield [json[end] === ':' ? 'field' : token[0] === '"' ? 'string' : 'number', token]
  }
  yield ['', json.slice(end)]
}

function lines (value, width, line) {
  return Array.from({ length: Math.ceil(value.length / width) }, (_, i) => (
    line([...value.subarray(i * width, (i + 1) * width)], i * width)
  )).join('\n')
}

const dump = (value, width) => lines(value, width, (part, at) => {
  const plain = part.map(b => (b >= 0x20 && b < 0x7f ? String.fromCharCode(b) : '·')).join('')
  return `${at.toString(16).padStart(6, '0')}  ${part.map(hex).join(' ').padEnd(3 * width)} ${plain}`
})

// Returns { isHex, text, read }. `read` makes bytes of the edited text, or throws a sentence.
// A text field turns every line end into \n. So \r\n is restored, and a mixture is edited in hex.
export function editable (value) {
  const text = plainText(value)
  const lineEnd = text?.includes('\r') ? '\r\n' : '\n'
  const read = edited => new TextEncoder().encode(edited.replaceAll('\n', lineEnd))
  if (text !== null && text.replace(/\r\n?|\n/g, lineEnd) === text) return { isHex: false, text, read }
  return { isHex: true, text: lines(value, 16, part => part.map(hex).join(' ')), read: fromHex }
}

function fromHex (text) {
  const digits = text.replace(/\s/g, '')
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) {
    throw new Error('Type two hexadecimal digits for each byte, as in 00 ff 1a.')
  }
  return Uint8Array.from(digits.match(/../g) ?? [], pair => parseInt(pair, 16))
}
