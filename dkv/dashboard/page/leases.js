// The Leases view: the tables of locks and leases.

import { $ } from './elements.js'
import { isNonAdmin, store } from './store.js'
import { updateTable } from './tables.js'
import { escapeBytes, formatDuration, formatNumber } from './format.js'

export function renderLeases () {
  const { rows = [], locks = [], why: errorMessage, more_leases: moreLeases, more_locks: moreLocks } = store.leases
  updateTable($('locks'), locks.map(lockCells))
  updateTable($('leases'), rows.map(leaseCells))
  const total = Math.max(rows.length, store.nodes.find(n => n.up && n.role === 'leader')?.leases ?? 0)
  const unavailableMessage = store.leases.rows ? '' : 'Not known now.'
  $('locks-status').textContent = unavailableMessage || (isNonAdmin()
    ? "Only those that this certificate's name holds or waits for."
    : moreLocks
      ? `${formatNumber(locks.length)} found; there may be more`
      : `${formatNumber(locks.length)} held`)
  $('leases-status').textContent = errorMessage || unavailableMessage || (moreLeases
    ? `${formatNumber(rows.length)} of ${formatNumber(total)}; dkvctl lease list shows all`
    : `${formatNumber(rows.length)} ${isNonAdmin() ? 'that this certificate may see' : 'in all'}`)
}

function lockCells ({ name, queue: [holder, ...waiters], count: contenderCount }) {
  if (!holder) return [[escapeBytes(name)], ['not known'], ['–'], ['too many keys to read']]
  const waiterLinks = waiters.flatMap(w => [', ', [w.author, w.key]]).slice(1)
  return [
    [[escapeBytes(name), holder.key]], [holder.author], [formatNumber(holder.token)],
    waiters.length ? [...waiterLinks, moreSuffix(contenderCount - 1 - waiters.length)] : ['–']
  ]
}

function leaseCells (row) {
  const keys = row.keys.map(key => [escapeBytes(key), key])
  return [
    [row.lease], [row.owner], [`${formatDuration(row.left_ms)} of ${formatDuration(row.ttl_ms)}`],
    keys.length ? [...keys, moreSuffix(row.count - keys.length)] : [row.count ? `${formatNumber(row.count)}, not shown` : '–']
  ]
}

const moreSuffix = n => (n ? ` and ${formatNumber(n)} more` : '')
