// The Access view: grants, revocations, users and roles. Also shows the banner for non-admin certificates.

import { $ } from './elements.js'
import { isCertificateRejected, isNonAdmin, store } from './store.js'
import { updateTable } from './tables.js'
import { escapeBytes, formatDateTime, formatNumber } from './format.js'

export function renderAccess () {
  const { grants = [], revoked = [], required, problem: errorMessage, grant_count: grantCount, revoked_count: revokedCount } = store.access
  const { users = [], user_count: userCount, roles = [], role_count: roleCount } = store.access
  updateTable($('users'), users.map(userCells), 2)
  updateTable($('roles'), roles.map(roleCells), 3)
  updateTable($('grants'), grants.map(grantCells), 3)
  updateTable($('revoked'), revoked.map(revokedCells), 2)
  const unavailableMessage = errorMessage || (store.access.grants ? '' : 'No data available.')
  const rule = required
    ? 'Grants are required: non-admin users without a grant have no access.'
    : 'Grants are not required: users not listed here have the full permissions of their role.'
  $('grants-status').textContent = unavailableMessage || (isNonAdmin()
    ? `Showing only the dashboard user's grants. Grants are ${required ? '' : 'not '}required.`
    : `${rule} ${truncationNote(grants, grantCount)}`.trim())
  $('revoked-status').textContent = unavailableMessage || truncationNote(revoked, revokedCount) || (isNonAdmin()
    ? "Showing only the dashboard user's revocations."
    : `${formatNumber(revoked.length)} total`)
  $('users-status').textContent = unavailableMessage || truncationNote(users, userCount) || (isNonAdmin()
    ? "Showing only the dashboard user."
    : `${formatNumber(users.length)} total`)
  $('roles-status').textContent = unavailableMessage || truncationNote(roles, roleCount) || (isNonAdmin()
    ? 'Only admins can see roles.'
    : `${formatNumber(new Set(roles.map((row) => row.name)).size)} total`)
  $('limited').hidden = !isNonAdmin() || isCertificateRejected()
}

const truncationNote = (rows, total) => (
  rows.length < total ? `Showing ${formatNumber(rows.length)} of ${formatNumber(total)}. Run "dkvctl access list" to see all.` : ''
)

function grantCells ({ name, prefix, write, author, timestamp_ms: changedAt }) {
  if (prefix === undefined) return [[name], ['no access'], [], []]
  return [[name], [write ? 'write' : 'read'], [`${escapeBytes(prefix)}*`], [`${author}, ${formatDateTime(changedAt)}`]]
}

function roleCells ({ name, range, write, author, timestamp_ms: changedAt }) {
  if (range === undefined) return [[name], [name === 'root' ? 'admin' : 'no access'], [], []]
  return [[name], [write ? 'write' : 'read'], [range], [`${author}, ${formatDateTime(changedAt)}`]]
}

function userCells ({ name, role, roles, has_password: hasPassword, author, timestamp_ms: changedAt }) {
  const access = roles ? `${role}, limited to roles: ${roles.join(', ') || 'none'}` : role
  return [[name], [hasPassword ? `${access} (password set)` : access], [`${author}, ${formatDateTime(changedAt)}`]]
}

function revokedCells ({ name, serial, has_key: hasKey, author, timestamp_ms: changedAt }) {
  // A certificate's serial number is its issue time in Unix milliseconds.
  const descriptions = [serial && `certificates issued up to ${formatDateTime(serial)}`, hasKey && 'one public key']
  return [[name], [descriptions.filter(Boolean).join(', and ') || '–'], [`${author}, ${formatDateTime(changedAt)}`]]
}
