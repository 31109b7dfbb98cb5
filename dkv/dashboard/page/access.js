// The Access view: grants, revocations and users. Also shows the banner for non-admin certificates.

import { $ } from './elements.js'
import { isCertificateRejected, isNonAdmin, store } from './store.js'
import { updateTable } from './tables.js'
import { escapeBytes, formatDateTime, formatNumber } from './format.js'

export function renderAccess () {
  const { grants = [], revoked = [], required, why: errorMessage, grant_count: grantCount, revoked_count: revokedCount } = store.access
  const { users = [], user_count: userCount } = store.access
  updateTable($('users'), users.map(userCells), 2)
  updateTable($('grants'), grants.map(grantCells), 3)
  updateTable($('revoked'), revoked.map(revokedCells), 2)
  const unavailableMessage = errorMessage || (store.access.grants ? '' : 'Not known now.')
  const rule = required
    ? 'Grants are required: any other name may do nothing, unless it is an admin.'
    : 'Grants are not required: any other name has what its role gives.'
  $('grants-status').textContent = unavailableMessage || (isNonAdmin()
    ? `Only those of this certificate's name. Grants are ${required ? '' : 'not '}required.`
    : `${rule} ${truncationNote(grants, grantCount)}`.trim())
  $('revoked-status').textContent = unavailableMessage || truncationNote(revoked, revokedCount) || (isNonAdmin()
    ? "Only those of this certificate's name."
    : `${formatNumber(revoked.length)} in all`)
  $('users-status').textContent = unavailableMessage || truncationNote(users, userCount) || (isNonAdmin()
    ? "Only that of this certificate's name."
    : `${formatNumber(users.length)} in all`)
  $('limited').hidden = !isNonAdmin() || isCertificateRejected()
}

const truncationNote = (rows, total) => (
  rows.length < total ? `${formatNumber(rows.length)} of ${formatNumber(total)}; dkvctl access list shows all` : ''
)

function grantCells ({ name, prefix, write, author, wall: changedAt }) {
  if (prefix === undefined) return [[name], ['nothing'], [], []]
  return [[name], [write ? 'write' : 'read'], [`${escapeBytes(prefix)}*`], [`${author}, ${formatDateTime(changedAt)}`]]
}

function userCells ({ name, role, has_password: hasPassword, author, wall: changedAt }) {
  return [[name], [hasPassword ? `${role}, with a password` : role], [`${author}, ${formatDateTime(changedAt)}`]]
}

function revokedCells ({ name, serial, has_key: hasKey, author, wall: changedAt }) {
  // A certificate's serial number is its issue time in Unix milliseconds.
  const descriptions = [serial && `certificates made until ${formatDateTime(serial)}`, hasKey && 'a key']
  return [[name], [descriptions.filter(Boolean).join(', and ') || '–'], [`${author}, ${formatDateTime(changedAt)}`]]
}
