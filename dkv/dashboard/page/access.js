// The tables of grants, revocations and users.
// What a certificate that is not an admin's may see is said here, too.

import { $ } from './elements.js'
import { isLimited, isRefused, store } from './store.js'
import { fill } from './tables.js'
import { count, dayAndTime, shown } from './words.js'

export function drawAccess () {
  const { grants = [], revoked = [], required, why, grant_count: allGrants, revoked_count: allRevoked } = store.access
  const { users = [], user_count: allUsers } = store.access
  fill($('users'), users.map(userCells), 2)
  fill($('grants'), grants.map(grantCells), 3)
  fill($('revoked'), revoked.map(revokedCells), 2)
  const unknown = why || (store.access.grants ? '' : 'Not known now.')
  const rule = required
    ? 'Grants are required: any other name may do nothing, unless it is an admin.'
    : 'Grants are not required: any other name has what its role gives.'
  $('grants-words').textContent = unknown || (isLimited()
    ? `Only those of this certificate's name. Grants are ${required ? '' : 'not '}required.`
    : `${rule} ${part(grants, allGrants)}`.trim())
  $('revoked-words').textContent = unknown || part(revoked, allRevoked) || (isLimited()
    ? "Only those of this certificate's name."
    : `${count(revoked.length)} in all`)
  $('users-words').textContent = unknown || part(users, allUsers) || (isLimited()
    ? "Only that of this certificate's name."
    : `${count(users.length)} in all`)
  $('limited').hidden = !isLimited() || isRefused()
}

const part = (rows, all) => (
  rows.length < all ? `${count(rows.length)} of ${count(all)}; dkvctl access list shows all` : ''
)

function grantCells ({ name, prefix, write, author, wall }) {
  if (prefix === undefined) return [[name], ['nothing'], [], []]
  return [[name], [write ? 'write' : 'read'], [`${shown(prefix)}*`], [`${author}, ${dayAndTime(wall)}`]]
}

function userCells ({ name, role, has_password: hasPassword, author, wall }) {
  return [[name], [hasPassword ? `${role}, with a password` : role], [`${author}, ${dayAndTime(wall)}`]]
}

function revokedCells ({ name, serial, has_key: hasKey, author, wall }) {
  const what = [serial && `certificates made until ${dayAndTime(serial)}`, hasKey && 'a key']
  return [[name], [what.filter(Boolean).join(', and ') || '–'], [`${author}, ${dayAndTime(wall)}`]]
}
