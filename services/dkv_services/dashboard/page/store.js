// The frontend's state, built from the server's updates. ../payloads.py defines the types named here.
// Memory use is bounded, however long the page stays open.

export const MAX_ROWS = 5_000
const MAX_SAMPLES = 300
const SKIPPED_NOTICE_MS = 10_000

export const store = {
  clusterName: '',
  nodes: [], // NodeSummary objects.
  logProgress: {}, // [persisted index, applied index] by node name.
  rows: [], // Log rows, oldest first.
  isLogLoaded: false, // Distinguishes an empty log from a log that is still loading.
  jobs: {}, // JobTables.
  leases: {}, // LeaseTables.
  access: {}, // AccessTables.
  tree: {}, // TreeListing.
  skipped: 0, // The number of rows recently skipped because the browser could not keep up.
  skippedAt: 0,
  samples: [], // Plot samples, oldest first.
  terms: [], // LeaderPeriod objects.
  clockOffsetMs: 0, // The server's clock minus the browser's clock.
  token: '', // The CSRF token. Empty if writes are disabled.
}

export function applyUpdate(update) {
  // The first update of a stream replaces the previous state.
  if (update.whole) {
    Object.assign(store, {
      clusterName: '',
      rows: [],
      samples: [],
      skipped: 0,
      jobs: {},
      leases: {},
      access: {},
      isLogLoaded: false,
    })
    store.token = update.token
  }
  store.clockOffsetMs = update.now - Date.now()
  store.clusterName = update.cluster_name ?? store.clusterName
  if (update.nodes) store.nodes = update.nodes
  if (update.terms) store.terms = update.terms
  if (update.jobs) store.jobs = update.jobs
  if (update.leases) store.leases = update.leases
  if (update.tree) store.tree = update.tree
  if (update.access) store.access = update.access
  if (update.log_read) store.isLogLoaded = true
  if (update.marks) store.logProgress = update.marks
  if (update.cleared) store.rows = [] // The cluster was recreated, or denies access to its log.
  if (update.rows) addRows(update.rows)
  if (update.skipped) recordSkipped(update.skipped)
  if (update.samples) addSamples(update.samples)
}

export const isCertificateRejected = () => store.nodes.some(n => n.denied)
// Only admins may read the log, so a denial shows that the dashboard's user is not one.
export const isNonAdmin = () => store.nodes.some(n => n.up && n.is_log_denied)

export function parseLogRow([
  index,
  term,
  position,
  op,
  key,
  author,
  revision,
  size,
  proposedAt,
  latencyMs,
  errorCode,
  detail,
]) {
  return { index, term, position, op, key, author, revision, size, proposedAt, latencyMs, errorCode, detail }
}

function addRows(rows) {
  for (const row of rows) store.rows.push(parseLogRow(row))
  // Trim in batches, to amortize the cost of copying.
  if (store.rows.length > MAX_ROWS * 1.25) store.rows = store.rows.slice(-MAX_ROWS)
}

function recordSkipped(count) {
  const isRecent = Date.now() - store.skippedAt < SKIPPED_NOTICE_MS
  store.skipped = count + (isRecent ? store.skipped : 0)
  store.skippedAt = Date.now()
}

export const countRecentlySkipped = () => (Date.now() - store.skippedAt < SKIPPED_NOTICE_MS ? store.skipped : 0)

// Count the rows whose log index is greater than `index`.
export const countRowsAfter = index => store.rows.length - lowerBound(index + 1)

function lowerBound(index) {
  let low = 0
  let high = store.rows.length
  while (low < high) {
    const middle = (low + high) >> 1
    if (store.rows[middle].index < index) low = middle + 1
    else high = middle
  }
  return low
}

function addSamples(samples) {
  for (const [time, rate, p50, p99, lag] of samples) store.samples.push({ time, rate, p50, p99, lag })
  if (store.samples.length > MAX_SAMPLES) store.samples.splice(0, store.samples.length - MAX_SAMPLES)
}
