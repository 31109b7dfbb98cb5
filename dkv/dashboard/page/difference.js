// The difference between two texts, by lines.

const CELLS_MAX = 4_000_000 // of the table; beyond, all from the first change to the last is replaced
const CONTEXT = 3 // equal lines around a change

// Returns [sign, line] for each line: '-' removed, '+' added, ' ' equal, '…' equal ones left out.
export function difference (before, after) {
  const [a, b] = [before, after].map(text => (text ? text.split('\n') : []))
  const shorter = Math.min(a.length, b.length)
  let head = 0
  let tail = 0
  while (head < shorter && a[head] === b[head]) head++
  while (head + tail < shorter && a.at(-1 - tail) === b.at(-1 - tail)) tail++
  return shortened([
    ...signed(' ', a.slice(0, head)),
    ...changes(a.slice(head, a.length - tail), b.slice(head, b.length - tail)),
    ...signed(' ', a.slice(a.length - tail))
  ])
}

const signed = (sign, lines) => lines.map(line => [sign, line])

// By the longest common subsequence: common[i][j] is its length for a[i…] and b[j…].
function changes (a, b) {
  const found = []
  let [i, j] = [0, 0]
  if (a.length && b.length && a.length * b.length <= CELLS_MAX) {
    const common = Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1))
    for (let y = a.length - 1; y >= 0; y--) {
      for (let x = b.length - 1; x >= 0; x--) {
        common[y][x] = a[y] === b[x] ? common[y + 1][x + 1] + 1 : Math.max(common[y + 1][x], common[y][x + 1])
      }
    }
    while (i < a.length && j < b.length) {
      const sign = a[i] === b[j] ? ' ' : common[i + 1][j] >= common[i][j + 1] ? '-' : '+'
      found.push([sign, sign === '+' ? b[j] : a[i]])
      if (sign !== '+') i++
      if (sign !== '-') j++
    }
  }
  return [...found, ...signed('-', a.slice(i)), ...signed('+', b.slice(j))]
}

function shortened (lines) {
  const kept = []
  lines.forEach((line, at) => {
    const isNear = lines.slice(Math.max(0, at - CONTEXT), at + CONTEXT + 1).some(([sign]) => sign !== ' ')
    if (isNear) kept.push(line)
    else if (kept.at(-1)?.[0] !== '…') kept.push(['…', ''])
  })
  return kept
}
