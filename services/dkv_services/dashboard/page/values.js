// Convert values to text for display and editing. JSON is indented, and binary data is shown in hex.

import { decodeUtf8, hex } from './format.js'

const MAX_INDENT_DEPTH = 32 // Without a cap, deeply nested JSON would produce quadratic output.
// A string's closing quote is optional, because long values are truncated.
const JSON_TOKENS = /"[^"\\]*(?:\\.[^"\\]*)*"?|[{[]\s*[}\]]|[{}[\],:]|[^\s{}[\],:"]+/g

// Return null if the value is binary.
export function plainText(value) {
  const text = decodeUtf8(value)
  // biome-ignore lint/suspicious/noControlCharactersInRegex: They are what marks a value as binary.
  return text === null || /[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]/.test(text) ? null : text
}

// Return { kind, text }. `width` is the number of bytes per line of a hex dump.
export function formatValue(value, width = 16) {
  const text = plainText(value)
  if (text === null) return { kind: 'binary', text: hexDump(value, width) }
  return isJson(text) ? { kind: 'JSON', text: indentJson(text) } : { kind: 'text', text }
}

function isJson(text) {
  try {
    return /^\s*[{[]/.test(text) && Boolean(JSON.parse(text))
  } catch {
    return false
  }
}

// Return why the bytes are not valid JSON, or '' if they are.
export function findJsonError(value) {
  const text = decodeUtf8(value)
  if (text === null) return 'Invalid UTF-8'
  try {
    JSON.parse(text)
    return ''
  } catch (error) {
    return error.message
  }
}

// Change only whitespace. JSON.stringify would round large numbers and drop duplicate keys.
function indentJson(json) {
  let depth = 0
  const newLine = () => `\n${'  '.repeat(Math.min(depth, MAX_INDENT_DEPTH))}`
  return json
    .match(JSON_TOKENS)
    .map(token => {
      if (token === '{' || token === '[') depth++
      if (token === '}' || token === ']') depth--
      if (token === '{' || token === '[' || token === ',') return token + newLine()
      if (token === '}' || token === ']') return newLine() + token
      return token === ':' ? ': ' : token
    })
    .join('')
}

// Yield [CSS class, text] pairs for syntax highlighting.
export function* highlightJson(json) {
  let end = 0
  for (const { 0: token, index } of json.matchAll(JSON_TOKENS)) {
    if (/^[{}[\],:]/.test(token)) continue
    yield ['', json.slice(end, index)]
    end = index + token.length
    yield [json[end] === ':' ? 'field' : token[0] === '"' ? 'string' : 'number', token]
  }
  yield ['', json.slice(end)]
}

function formatLines(value, width, formatLine) {
  return Array.from({ length: Math.ceil(value.length / width) }, (_, i) =>
    formatLine([...value.subarray(i * width, (i + 1) * width)], i * width),
  ).join('\n')
}

const hexDump = (value, width) =>
  formatLines(value, width, (chunk, offset) => {
    const ascii = chunk.map(b => (b >= 0x20 && b < 0x7f ? String.fromCharCode(b) : '·')).join('')
    return `${offset.toString(16).padStart(6, '0')}  ${chunk
      .map(hex)
      .join(' ')
      .padEnd(3 * width)} ${ascii}`
  })

// Return { isHex, text, parse }. `parse` converts the edited text to bytes, or throws if it is invalid.
// A textarea normalizes line endings to \n, so `parse` restores \r\n. Mixed endings are edited in hex.
export function prepareForEditing(value) {
  const text = plainText(value)
  const lineEnd = text?.includes('\r') ? '\r\n' : '\n'
  const parse = input => new TextEncoder().encode(input.replaceAll('\n', lineEnd))
  if (text !== null && text.replace(/\r\n?|\n/g, lineEnd) === text) return { isHex: false, text, parse }
  return { isHex: true, text: formatLines(value, 16, chunk => chunk.map(hex).join(' ')), parse: fromHex }
}

function fromHex(text) {
  const digits = text.replace(/\s/g, '')
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) {
    throw new Error('Invalid hexadecimal value. Enter two digits per byte, for example 00 ff 1a.')
  }
  return Uint8Array.from(digits.match(/../g) ?? [], pair => parseInt(pair, 16))
}
