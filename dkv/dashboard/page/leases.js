// The tables of locks and leases.

import { $ } from './elements.js'
import { isLimited, store } from './store.js'
import { fill } from './tables.js'
import { ago, count, shown } from './words.js'

export function drawLeases () {
  const { rows = [], locks = [], why, more_leases: moreLeases, more_locks: moreLocks } = store.leases
  fill($('locks'), locks.map(lockCells))
  fill($('leases'), rows.map(leaseCells))
  const total = Math.max(rows.length, store.nodes.find(n => n.up && n.role === 'leader')?.leases ?? 0)
  const unknown = store.leases.rows ? '' : 'Not known now.'
  $('locks-words').textContent = unknown || (isLimited()
    ? "Only those that this certificate's name holds or waits for."
    : moreLocks
      ? `${count(locks.length)} found; there may be more`
      : `${count(locks.length)} held`)
  $('leases-words').textContent = why || unknown || (moreLeases
    ? `${count(rows.length)} of ${count(total)}; dkvctl lease list shows all`
    : `${count(rows.length)} ${isLimited() ? 'that this certificate may see' : 'in all'}`)
}

function lockCells ({ name, queue: [holder, ...waiters], count: all }) {
  if (!holder) return [[shown(name)], ['not known'], ['–'], ['too many keys to read']]
  const waiting = waiters.flatMap(w => [', ', [w.author, w.key]]).slice(1)
  return [
    [[shown(name), holder.key]], [holder.author], [count(holder.token)],
    waiters.length ? [...waiting, more(all - 1 - waiters.length)] : ['–']
  ]
}

function leaseCells (row) {
  const keys = row.keys.map(key => [shown(key), key])
  return [
    [row.lease], [row.owner], [`${ago(row.left_ms)} of ${ago(row.ttl_ms)}`],
    keys.length ? [...keys, more(row.count - keys.length)] : [row.count ? `${count(row.count)}, not shown` : '–']
  ]
}

const more = n => (n ? ` and ${count(n)} more` : '')
