// The page's data. It is bounded: however long the page is open, it keeps at most ROWS_MAX rows (and
// a quarter more) and SAMPLES_MAX samples.

export const ROWS_MAX = 5_000
const SAMPLES_MAX = 300
const LATELY_MS = 10_000

export const store = {
  nodes: [], // the facts about each node
  marks: {}, // node → [saved, applied]: its last saved and its last applied entry
  rows: [], // commands, the oldest first
  isLogRead: false, // until then, an empty list does not mean that nothing was written
  leases: {}, // { rows, locks, more_leases, more_locks }, or { why } they are not known
  access: {}, // { required, grants, grant_count, revoked, revoked_count }, or { why }
  tree: {}, // { rows, next, partial }, or { why }: see `Tree` in tree.py
  skipped: 0, // rows that were left out lately, because this page was too slow
  skippedAt: 0,
  samples: [], // [second, commands per second, p50, p99, lag]
  terms: [], // { term, leader, since, until }
  ahead: 0, // the dashboard's clock minus this machine's clock, ms
  token: '' // must come with each write; empty: writes are not allowed
}

// Apply a message of the stream to the store.
export function take (update) {
  if (update.whole) {
    Object.assign(store, { rows: [], samples: [], skipped: 0, leases: {}, access: {}, isLogRead: false })
    store.token = update.token
  }
  store.ahead = update.now - Date.now()
  if (update.nodes) store.nodes = update.nodes
  if (update.terms) store.terms = update.terms
  if (update.leases) store.leases = update.leases
  if (update.tree) store.tree = update.tree
  if (update.access) store.access = update.access
  if (update.log_read) store.isLogRead = true
  if (update.marks) store.marks = update.marks
  if (update.cleared) store.rows = [] // the cluster was made anew, or refuses the certificate
  if (update.rows) addRows(update.rows)
  if (update.skipped) noteSkipped(update.skipped)
  if (update.samples) addSamples(update.samples)
}

// Whether a node refuses the dashboard's certificate, and whether that is not an admin's.
export const isRefused = () => store.nodes.some(n => n.denied)
export const isLimited = () => store.nodes.some(n => n.up && n.is_log_denied)

export function rowOf ([index, term, position, op, key, author, revision, size, wall, ms, refused, detail]) {
  return { index, term, position, op, key, author, revision, size, wall, ms, refused, detail }
}

function addRows (told) {
  for (const each of told) store.rows.push(rowOf(each))
  // Delete a quarter at a time, so that moving the rest costs little per row.
  if (store.rows.length > ROWS_MAX * 1.25) store.rows = store.rows.slice(-ROWS_MAX)
}

function noteSkipped (count) {
  const isLately = Date.now() - store.skippedAt < LATELY_MS
  store.skipped = count + (isLately ? store.skipped : 0)
  store.skippedAt = Date.now()
}

export const skippedLately = () => (Date.now() - store.skippedAt < LATELY_MS ? store.skipped : 0)

// How many rows belong to newer entries than this one.
export const newerThan = index => store.rows.length - firstAt(index + 1)

function firstAt (index) {
  let low = 0
  let high = store.rows.length
  while (low < high) {
    const middle = (low + high) >> 1
    if (store.rows[middle].index < index) low = middle + 1
    else high = middle
  }
  return low
}

function addSamples (told) {
  store.samples.push(...told)
  if (store.samples.length > SAMPLES_MAX) store.samples.splice(0, store.samples.length - SAMPLES_MAX)
}
