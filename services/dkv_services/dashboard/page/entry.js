// The dialog for a log row: the command's details, and when each node processed the log entry.

import { $, createElement, detailsList, headerRow, link, row, updateChildren } from './elements.js'
import { escapeBytes, formatDate, formatLatency, formatNumber, formatSize, formatTime, keyFromJson } from './format.js'
import { fetchJson } from './requests.js'
import { keyUrl } from './route.js'

const POLL_INTERVAL_MS = 1_000
const dialog = $('entry')
let currentCommand = null

$('entry-close').addEventListener('click', () => dialog.close())
dialog.addEventListener('click', event => event.target === dialog && dialog.close())
addEventListener('hashchange', () => dialog.close())

export function showEntry(command) {
  currentCommand = { ...command }
  const { index, op, errorCode, key, detail, author, revision, size, term, proposedAt } = command
  $('entry-title').textContent = `Log entry ${formatNumber(index)}`
  $('entry-details').replaceChildren(
    detailsList([
      ['Operation', errorCode ? `${op}, rejected: ${errorCode.replaceAll('_', ' ')}` : op],
      ...(key === null ? [] : [['Key', link(createElement('code', escapeBytes(key)), keyUrl(keyFromJson(key)))]]),
      ...(detail ? [['Change', escapeBytes(detail)]] : []),
      ['Author', author || '–'],
      ['Revision', revision ? formatNumber(revision) : '–'],
      ['Size', formatSize(size)],
      ['Term', formatNumber(term)],
      ['Time', proposedAt ? `${formatDate(proposedAt)}, ${formatTime(proposedAt)}` : '–'],
      ['Latency', formatLatency(command.latencyMs)],
    ]),
  )
  $('entry-nodes').replaceChildren()
  dialog.showModal()
  dialog.querySelector('a')?.focus()
  pollTimings(currentCommand)
}

// Poll while the dialog is open, because a slow node reports the entry later.
async function pollTimings(command) {
  if (command !== currentCommand || !dialog.open) return
  const response = await fetchJson(`api/entry?index=${command.index}&term=${command.term}`).catch(() => null)
  if (!response) return
  setTimeout(pollTimings, POLL_INTERVAL_MS, command)
  if (command !== currentCommand || !response.nodes.length) return
  const rows = response.nodes.map(([name, receivedAt, ...times]) =>
    row([name, formatTime(receivedAt), ...times.map(time => (time === null ? '–' : `+${formatLatency(time)}`))]),
  )
  const header = headerRow(['Node', 'Received', 'Persisted', 'Committed', 'Applied'])
  updateChildren($('entry-nodes'), [createElement('h3', 'Timing by node'), createElement('table', [header, ...rows])])
}
