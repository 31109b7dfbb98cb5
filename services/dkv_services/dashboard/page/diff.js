// A line-based diff of two texts.

// If the LCS table would be larger, everything between the first and last change counts as replaced.
const MAX_LCS_CELLS = 4_000_000
const CONTEXT_LINES = 3

// Return [sign, line] pairs. The sign is '-' (removed), '+' (added), ' ' (unchanged) or '…' (elided).
export function diffLines(before, after) {
  const [a, b] = [before, after].map(text => (text ? text.split('\n') : []))
  const minLength = Math.min(a.length, b.length)
  let head = 0
  let tail = 0
  while (head < minLength && a[head] === b[head]) head++
  while (head + tail < minLength && a.at(-1 - tail) === b.at(-1 - tail)) tail++
  return elideUnchanged([
    ...withSign(' ', a.slice(0, head)),
    ...diffByLcs(a.slice(head, a.length - tail), b.slice(head, b.length - tail)),
    ...withSign(' ', a.slice(a.length - tail)),
  ])
}

const withSign = (sign, lines) => lines.map(line => [sign, line])

// Diff by longest common subsequence (LCS). common[i][j] is the LCS length of a.slice(i) and b.slice(j).
function diffByLcs(a, b) {
  const edits = []
  let i = 0
  let j = 0
  if (a.length && b.length && a.length * b.length <= MAX_LCS_CELLS) {
    const common = Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1))
    for (let y = a.length - 1; y >= 0; y--) {
      for (let x = b.length - 1; x >= 0; x--) {
        common[y][x] = a[y] === b[x] ? common[y + 1][x + 1] + 1 : Math.max(common[y + 1][x], common[y][x + 1])
      }
    }
    while (i < a.length && j < b.length) {
      const sign = a[i] === b[j] ? ' ' : common[i + 1][j] >= common[i][j + 1] ? '-' : '+'
      edits.push([sign, sign === '+' ? b[j] : a[i]])
      if (sign !== '+') i++
      if (sign !== '-') j++
    }
  }
  return [...edits, ...withSign('-', a.slice(i)), ...withSign('+', b.slice(j))]
}

function elideUnchanged(lines) {
  const result = []
  lines.forEach((line, index) => {
    const isNearChange = lines
      .slice(Math.max(0, index - CONTEXT_LINES), index + CONTEXT_LINES + 1)
      .some(([sign]) => sign !== ' ')
    if (isNearChange) result.push(line)
    else if (result.at(-1)?.[0] !== '…') result.push(['…', ''])
  })
  return result
}
