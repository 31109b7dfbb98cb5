// The Access view: users, roles and revocations. Also shows the banner for non-admin certificates.

import { $ } from './elements.js'
import { formatDateTime, formatNumber } from './format.js'
import { isCertificateRejected, isNonAdmin, store } from './store.js'
import { updateTable } from './tables.js'

export function renderAccess() {
  const { revoked = [], problem: errorMessage, revoked_count: revokedCount } = store.access
  const { users = [], user_count: userCount, roles = [], role_count: roleCount } = store.access
  updateTable($('users'), users, userCells, 2)
  updateTable($('roles'), roles, roleCells, 3)
  updateTable($('revoked'), revoked, revokedCells, 2)
  const unavailableMessage = errorMessage || (store.access.users ? '' : 'No data available.')
  $('revoked-status').textContent =
    unavailableMessage ||
    truncationNote(revoked, revokedCount) ||
    (isNonAdmin() ? "Showing only the dashboard user's revocations." : `${formatNumber(revoked.length)} total`)
  $('users-status').textContent =
    unavailableMessage ||
    truncationNote(users, userCount) ||
    (isNonAdmin()
      ? 'Showing only the dashboard user.'
      : `${formatNumber(users.length)} total. A certificate may carry one more role.`)
  $('roles-status').textContent =
    unavailableMessage ||
    truncationNote(roles, roleCount) ||
    (isNonAdmin()
      ? "Showing only the dashboard user's roles."
      : `${formatNumber(new Set(roles.map(row => row.name)).size)} total, besides the built-in reader, writer, backup and admin`)
  $('limited').hidden = !isNonAdmin() || isCertificateRejected()
}

const truncationNote = (rows, total) =>
  rows.length < total
    ? `Showing ${formatNumber(rows.length)} of ${formatNumber(total)}. Run "dkvctl access list" to see all.`
    : ''

function roleCells({ name, range, write, author, timestamp_ms: changedAt }) {
  if (range === undefined) return [[name], ['none'], [], []]
  return [[name], [write ? 'write' : 'read'], [range], [`${author}, ${formatDateTime(changedAt)}`]]
}

function userCells({ name, roles, has_password: hasPassword, author, timestamp_ms: changedAt }) {
  const access = roles.join(', ') || 'none'
  return [[name], [hasPassword ? `${access} (password set)` : access], [`${author}, ${formatDateTime(changedAt)}`]]
}

function revokedCells({ name, serial, has_key: hasKey, author, timestamp_ms: changedAt }) {
  // A certificate's serial number is its issue time in Unix milliseconds.
  const descriptions = [serial && `certificates issued up to ${formatDateTime(serial)}`, hasKey && 'one public key']
  return [[name], [descriptions.filter(Boolean).join(', and ') || '–'], [`${author}, ${formatDateTime(changedAt)}`]]
}
