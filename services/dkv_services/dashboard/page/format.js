// Format numbers, times, sizes and keys.

const YEAR_10000_MS = Date.UTC(10_000, 0)
const numberFormat = new Intl.NumberFormat('en')
const timeFormat = new Intl.DateTimeFormat('en-GB', {
  hour: '2-digit',
  minute: '2-digit',
  second: '2-digit',
  fractionalSecondDigits: 3,
})
const dateFormat = new Intl.DateTimeFormat('en-GB', { dateStyle: 'medium' })
const dateTimeFormat = new Intl.DateTimeFormat('en-GB', { dateStyle: 'medium', timeStyle: 'medium' })

export const formatNumber = n => (n === null || n === undefined ? '–' : numberFormat.format(n))

export function formatSize(n) {
  if (n === null || n === undefined) return '–'
  for (const [unit, size] of [
    ['TiB', 2 ** 40],
    ['GiB', 2 ** 30],
    ['MiB', 2 ** 20],
    ['KiB', 2 ** 10],
  ]) {
    if (n >= size) return `${(n / size).toFixed(n >= 100 * size ? 0 : 1)} ${unit}`
  }
  return `${n} B`
}

export function formatLatency(n) {
  if (n === null || n === undefined) return '–'
  if (n >= 10_000) return `${(n / 1000).toFixed(0)} s`
  if (n >= 1000) return `${(n / 1000).toFixed(1)} s`
  return `${n < 10 ? n.toFixed(1) : n.toFixed(0)} ms`
}

export function formatDuration(milliseconds) {
  const seconds = Math.max(0, Math.round(milliseconds / 1000))
  if (seconds < 60) return `${seconds} s`
  const minutes = Math.floor(seconds / 60)
  return minutes < 90 ? `${minutes} min` : `${Math.round(minutes / 60)} h`
}

// Clients choose some times, such as that of a revocation, and a 64-bit number can exceed the range of a Date.
function formatInstant(format, unixMs) {
  if (!unixMs) return '–'
  return unixMs < YEAR_10000_MS ? format.format(unixMs) : 'a date beyond the year 9999'
}

export const formatTime = unixMs => formatInstant(timeFormat, unixMs)
export const formatDate = unixMs => formatInstant(dateFormat, unixMs)
export const formatDateTime = unixMs => formatInstant(dateTimeFormat, unixMs)
export const pluralize = (n, singularForm, pluralForm) => `${formatNumber(n)} ${n === 1 ? singularForm : pluralForm}`

// In JSON, the server sends bytes as a string if they are valid UTF-8, and otherwise as { base64 }.
export function bytesFromJson(jsonBytes) {
  if (typeof jsonBytes === 'string') return new TextEncoder().encode(jsonBytes)
  return Uint8Array.from(atob(jsonBytes.base64), c => c.charCodeAt(0))
}

// Escape unprintable characters, because keys are untrusted input.
export function escapeBytes(jsonBytes) {
  if (typeof jsonBytes === 'string') return jsonBytes.replace(/[\p{C}\p{Zl}\p{Zp}\\]/gu, escapeCharacter)
  return [...bytesFromJson(jsonBytes)]
    .map(b => {
      const char = String.fromCharCode(b)
      return /[ -~]/.test(char) && char !== '\\' ? char : b < 0x80 ? escapeCharacter(char) : `\\x${hex(b)}`
    })
    .join('')
}

export const hex = b => b.toString(16).padStart(2, '0')

function escapeCharacter(char) {
  if (char === '\\') return '\\\\'
  if (char === '\n') return '\\n'
  if (char === '\t') return '\\t'
  const codePoint = char.codePointAt(0)
  return codePoint < 0x80 ? `\\x${hex(codePoint)}` : `\\u{${codePoint.toString(16)}}`
}

// Return null if the bytes are not valid UTF-8.
export function decodeUtf8(array) {
  try {
    return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(array)
  } catch {
    return null
  }
}

// The frontend represents a key as a binary string (one character per byte), which sorts like the key.
export const toBinaryString = array => Array.from(array, b => String.fromCharCode(b)).join('')
export const keyFromJson = jsonBytes => toBinaryString(bytesFromJson(jsonBytes))
export const toBase64Url = key => btoa(key).replaceAll('+', '-').replaceAll('/', '_')

export function formatKey(key) {
  const jsonBytes = { base64: btoa(key) }
  return escapeBytes(decodeUtf8(bytesFromJson(jsonBytes)) ?? jsonBytes)
}

// The inverse of `formatKey`: convert user input with backslash escapes to a key.
export function parseKey(text) {
  const escapeSequence = /\\(?:x([0-9a-fA-F]{2})|u\{((?:10|[0-9a-fA-F])?[0-9a-fA-F]{1,4})\}|([nt\\]))/g
  return keyFromJson(text).replace(escapeSequence, (_match, byte, codePoint, char) => {
    if (byte) return String.fromCharCode(parseInt(byte, 16))
    return codePoint
      ? keyFromJson(String.fromCodePoint(parseInt(codePoint, 16)))
      : { n: '\n', t: '\t', '\\': '\\' }[char]
  })
}
