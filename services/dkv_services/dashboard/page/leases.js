// The Leases view: the tables of locks and leases.

import { $ } from './elements.js'
import { escapeBytes, formatDuration, formatNumber, formatSize } from './format.js'
import { isNonAdmin, store } from './store.js'
import { updateTable } from './tables.js'

export function renderLeases() {
  const { rows = [], locks = [], problem: errorMessage, more_leases: moreLeases, more_locks: moreLocks } = store.leases
  updateTable($('locks'), locks, lockCells)
  updateTable($('leases'), rows, leaseCells)
  const total = Math.max(rows.length, store.nodes.find(n => n.up && n.role === 'leader')?.leases ?? 0)
  const unavailableMessage = store.leases.rows ? '' : 'No data available.'
  $('locks-status').textContent =
    unavailableMessage ||
    (isNonAdmin() && !moreLocks
      ? 'Showing only locks that are visible to the dashboard user.'
      : moreLocks
        ? `Showing ${formatNumber(locks.length)}. The list may be incomplete.`
        : `${formatNumber(locks.length)} held`)
  $('leases-status').textContent =
    errorMessage ||
    unavailableMessage ||
    (moreLeases
      ? `Showing ${formatNumber(rows.length)} of ${formatNumber(total)}. Run "dkvctl lease list" to see all.`
      : `${formatNumber(rows.length)} ${isNonAdmin() ? 'visible to the dashboard user' : 'total'}`)
}

function lockCells({ name, queue: [holder, ...waiters], count: contenderCount, held_since: heldSince }) {
  if (!holder) return [[escapeBytes(name)], ['Unknown'], ['–'], ['–'], ['Too many to list']]
  return [
    [[escapeBytes(name), holder.key]],
    [describeContender(holder)],
    [describeTimeHeld(heldSince)],
    [formatNumber(holder.token)],
    waiters.length ? [...waiters.map(describeContender), moreSuffix(contenderCount - 1 - waiters.length)] : ['–'],
  ]
}

function describeTimeHeld(since) {
  if (!since) return 'Unknown'
  const duration = formatDuration(Date.now() + store.clockOffsetMs - since.timestamp_ms)
  return since.is_exact ? duration : `At most ${duration}`
}

// The client chooses the value, so it is set apart from the author, which the cluster has verified.
function describeContender({ key, author, value, value_bytes: size }) {
  const parts = [[author || 'anonymous', key]]
  if (value === null) parts.push(' ', { tag: 'span.muted', parts: [`binary, ${formatSize(size)}`] })
  if (value) parts.push(' ', { tag: 'code', parts: [escapeBytes(value)] })
  return { tag: 'div.contender', parts }
}

function leaseCells(row) {
  const keys = row.keys.map(key => [escapeBytes(key), key])
  return [
    [row.lease],
    [row.owner],
    [`${formatDuration(row.remaining_ms)} of ${formatDuration(row.ttl_ms)}`],
    keys.length
      ? [...keys, moreSuffix(row.count - keys.length)]
      : [row.count ? `${formatNumber(row.count)} hidden` : '–'],
  ]
}

const moreSuffix = n => (n ? ` and ${formatNumber(n)} more` : '')
