// Numbers, times, sizes and bytes as text.

const grouped = new Intl.NumberFormat('en')
const clock = new Intl.DateTimeFormat('en-GB', {
  hour: '2-digit', minute: '2-digit', second: '2-digit', fractionalSecondDigits: 3
})
const day = new Intl.DateTimeFormat('en-GB', { dateStyle: 'medium', timeStyle: 'medium' })

export const count = n => (n === null || n === undefined ? '–' : grouped.format(n))

export function bytes (n) {
  if (n === null || n === undefined) return '–'
  for (const [unit, size] of [['GB', 1e9], ['MB', 1e6], ['kB', 1e3]]) {
    if (n >= size) return `${(n / size).toFixed(n >= 100 * size ? 0 : 1)} ${unit}`
  }
  return `${n} B`
}

export function ms (n) {
  if (n === null || n === undefined) return '–'
  if (n >= 10_000) return `${(n / 1000).toFixed(0)} s`
  if (n >= 1000) return `${(n / 1000).toFixed(1)} s`
  return `${n < 10 ? n.toFixed(1) : n.toFixed(0)} ms`
}

export function ago (milliseconds) {
  const seconds = Math.max(0, Math.round(milliseconds / 1000))
  if (seconds < 60) return `${seconds} s`
  const minutes = Math.floor(seconds / 60)
  return minutes < 90 ? `${minutes} min` : `${Math.round(minutes / 60)} h`
}

export const timeOfDay = wall => (wall ? clock.format(wall) : '–')
export const dayAndTime = wall => (wall ? day.format(wall) : '–')
export const plural = (n, one, many) => `${count(n)} ${n === 1 ? one : many}`

// -- keys and values: text where they are UTF-8, else {base64} ----------------------------------
export function bytesOf (said) {
  if (typeof said === 'string') return new TextEncoder().encode(said)
  return Uint8Array.from(atob(said.base64), c => c.charCodeAt(0))
}

// Escapes unprintable characters, because any client may have written a key.
export function shown (said) {
  if (typeof said === 'string') return said.replace(/[\p{C}\p{Zl}\p{Zp}\\]/gu, escaped)
  return [...bytesOf(said)].map(b => {
    const char = String.fromCharCode(b)
    return /[ -~]/.test(char) && char !== '\\' ? char : b < 0x80 ? escaped(char) : `\\x${hex(b)}`
  }).join('')
}

export const hex = b => b.toString(16).padStart(2, '0')

function escaped (char) {
  if (char === '\\') return '\\\\'
  if (char === '\n') return '\\n'
  if (char === '\t') return '\\t'
  const point = char.codePointAt(0)
  return point < 0x80 ? `\\x${hex(point)}` : `\\u{${point.toString(16)}}`
}

// The text of bytes, or null if they are not UTF-8.
export function textOf (array) {
  try {
    return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(array)
  } catch {
    return null
  }
}

// -- the page holds a key as a string with a character for each byte, which sorts as the key does --
export const binary = array => Array.from(array, b => String.fromCharCode(b)).join('')
export const keyOf = said => binary(bytesOf(said))
export const base64 = key => btoa(key).replaceAll('+', '-').replaceAll('/', '_')

export function named (key) {
  const said = { base64: btoa(key) }
  return shown(textOf(bytesOf(said)) ?? said)
}

// The key of a text that a user has typed, with the escapes that `named` makes.
export function unnamed (text) {
  return keyOf(text).replace(/\\(?:x([0-9a-fA-F]{2})|u\{((?:10|[0-9a-fA-F])?[0-9a-fA-F]{1,4})\}|([nt\\]))/g, (_all, byte, point, letter) => {
    if (byte) return String.fromCharCode(parseInt(byte, 16))
    return point ? keyOf(String.fromCodePoint(parseInt(point, 16))) : { n: '\n', t: '\t', '\\': '\\' }[letter]
  })
}
