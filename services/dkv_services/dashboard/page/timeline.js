// The leader timeline, with a segment for each leader's term and for each period without a leader.

import { formatDuration, pluralize } from './format.js'
import { store } from './store.js'

const MAX_WINDOW_MS = 10 * 60_000
const MIN_WINDOW_MS = 30_000
const MIN_LABEL_FRACTION = 0.06 // A segment narrower than this fraction of the timeline has no label.

export function renderTimeline({ list, status, from }) {
  const now = Date.now() + store.clockOffsetMs
  const first = store.terms[0]?.since ?? now
  const span = Math.min(MAX_WINDOW_MS, Math.max(MIN_WINDOW_MS, now - first))
  const windowStart = now - span
  const visiblePeriods = store.terms.filter(t => (t.until ?? now) > windowStart)
  while (list.children.length > visiblePeriods.length) list.lastChild.remove()
  while (list.children.length < visiblePeriods.length) list.append(document.createElement('li'))
  visiblePeriods.forEach((period, i) => {
    const duration = (period.until ?? now) - Math.max(period.since, windowStart)
    updateSegment(list.children[i], period, duration, span)
  })
  from.textContent = `${formatDuration(span)} ago`
  status.textContent = summarize(now, windowStart)
}

function updateSegment(item, period, duration, span) {
  const label = period.leader ? `${period.leader} · term ${period.term}` : 'No leader'
  const flexGrow = String(Math.max(duration, 1))
  if (item.style.flexGrow !== flexGrow) item.style.flexGrow = flexGrow
  item.className = `${period.leader ? '' : 'none'} ${duration / span < MIN_LABEL_FRACTION ? 'short' : ''}`
  const tooltip = `${label}, ${formatDuration(duration)}`
  if (item.title === tooltip) return
  item.title = tooltip
  item.textContent = label
}

function summarize(now, windowStart) {
  const current = store.terms.at(-1)
  if (!current) return 'No data yet'
  const duration = formatDuration(now - current.since)
  const elections = store.terms.filter((t, i) => i > 0 && t.leader && t.since > windowStart).length
  const changes = `${pluralize(elections, 'election', 'elections')} in this period`
  const leadership = current.leader
    ? `${current.leader} has been leader for ${store.terms.length === 1 ? 'at least ' : ''}${duration}`
    : `No leader for ${duration}`
  return `${leadership} · ${changes}`
}
