// The Work view: the tables of queues, schedules and their latest failures.

import { $, setText } from './elements.js'
import { escapeBytes, formatDateTime, formatDuration, formatNumber } from './format.js'
import { store } from './store.js'
import { updateTable } from './tables.js'

const DAY_MS = 86_400_000

export function renderJobs() {
  const { queues = [], schedules = [], failures = [], problem: errorMessage } = store.jobs
  updateTable($('queues'), queues, queueCells)
  updateTable($('schedules'), schedules, scheduleCells)
  updateTable($('failures'), failures, failureCells)
  $('jobs-error').hidden = !errorMessage
  setText($('jobs-error'), errorMessage ? `Cannot read the queues and schedules: ${errorMessage}` : '')
  const noQueues = 'None. A queue appears while it has a job, a worker or a pause.'
  const noSchedules = 'None. A schedule appears once a replica has started it.'
  setText($('queues-status'), describeCount(queues, store.jobs.queue_count, noQueues, 'queue status'))
  setText($('schedules-status'), describeCount(schedules, store.jobs.schedule_count, noSchedules, 'schedule list'))
  const noFailures = unavailableMessage() || (store.jobs.is_loading ? 'Searching…' : 'None.')
  setText(
    $('failures-status'),
    failures.length ? 'Dead letters, failing jobs and failed runs, newest first' : noFailures,
  )
}

function unavailableMessage() {
  if (store.jobs.problem) return 'No data available.'
  return store.jobs.queues ? '' : 'Loading…'
}

function describeCount(rows, total, emptyMessage, command) {
  if (unavailableMessage()) return unavailableMessage()
  if (store.jobs.is_loading) return total ? `Searching… ${formatNumber(total)} so far` : 'Searching…'
  if (rows.length < total) {
    return `Showing ${formatNumber(rows.length)} of ${formatNumber(total)}. Run "dkvctl ${command} PREFIX" to see all.`
  }
  if (store.jobs.is_restricted) return `${formatNumber(total)} visible to the dashboard user`
  return total ? `${formatNumber(total)} total` : emptyMessage
}

function queueCells(row) {
  const counts = [row.waiting, row.running, row.delayed, row.dead, row.failing].map(count => [formatNumber(count)])
  const spans = [row.oldest_age_ms, row.longest_running_ms].map(ms => [typeof ms === 'number' ? formatSpan(ms) : '–'])
  const activity = row.running ? 'Running' : row.waiting ? 'Waiting' : 'Idle'
  return [[escapeBytes(row.name)], ...counts, ...spans, stateParts(row, 'waiting' in row && activity)]
}

function scheduleCells(row) {
  const isRead = 'outcome' in row
  const lastRun = [isRead ? capitalize(row.outcome ?? 'none yet') : '–']
  if (row.started_at_ms) {
    const requester = row.requested_by ? ` by ${row.requested_by}` : ''
    lastRun.push(note(`Started ${formatSpan(serverNow() - row.started_at_ms)} ago${requester}`))
  }
  const state = stateParts(row, isRead && (row.outcome === 'running' ? 'Running' : 'Active'))
  return [[escapeBytes(row.name)], [row.schedule || '–'], lastRun, [describeDue(row.next_due_at_ms)], state]
}

function describeDue(dueMs) {
  if (!dueMs) return '–'
  const waitMs = dueMs - serverNow()
  return waitMs >= 0 ? `in ${formatSpan(waitMs)}` : `${formatSpan(-waitMs)} late`
}

// `activity` is false if the row could not be read.
function stateParts({ pause, problems }, activity) {
  const notes = problems.map(problem => ({ tag: 'div.has-error', parts: markCommands(capitalize(problem)) }))
  if (!pause) return [activity || 'Unknown', ...notes]
  const author = pause.author ? ` by ${pause.author}` : ''
  const end = pause.until_ms ? ` until ${formatDateTime(pause.until_ms)}` : ''
  return [{ tag: 'span.has-warning', parts: ['Paused'] }, author + end, ...notes]
}

function failureCells({ name, job_id: jobId, is_dead: isDead, time_ms: timeMs, attempts, error, location, host }) {
  return [
    [escapeBytes(name), ...(jobId ? [isDead ? 'dead letter' : 'failing job', jobId] : ['schedule']).map(note)],
    [formatDateTime(timeMs)],
    [host || '–'],
    [formatNumber(attempts)],
    [error || 'Not recorded', ...(location ? [note(location)] : [])],
  ]
}

// The messages are those of dkvctl, which puts commands in backticks.
const markCommands = text =>
  text.split(/`(dkvctl [^`]*)`/).map((part, i) => (i % 2 ? { tag: 'code', parts: [part] } : part))
const serverNow = () => Date.now() + store.clockOffsetMs
const formatSpan = ms => (ms < 3 * DAY_MS ? formatDuration(ms) : `${formatNumber(Math.round(ms / DAY_MS))} days`)
const note = text => ({ tag: 'div.muted', parts: [text] })
const capitalize = text => text.charAt(0).toUpperCase() + text.slice(1)
