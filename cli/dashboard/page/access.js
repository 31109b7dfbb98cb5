// The tables of grants and revocations. They appear with the first of either and then stay. What a
// certificate that is not an admin's may see is said here, too.

import { isLimited, isRefused, store } from './store.js'
import { fill } from './tables.js'
import { count, dayAndTime, shown } from './words.js'

const $ = id => document.getElementById(id)

export function drawAccess () {
  const { grants = [], revoked = [], required, why, grant_count: allGrants, revoked_count: allRevoked } = store.access
  if (grants.length || revoked.length || required) $('access').hidden = false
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
  $('limited').hidden = !isLimited() || isRefused()
}

const part = (rows, all) => (
  rows.length < all ? `${count(rows.length)} of ${count(all)}; dkvctl access list shows all` : ''
)

function grantCells ({ name, prefix, write, author, wall }) {
  if (prefix === undefined) return [[name], ['nothing'], [], []]
  return [[name], [write ? 'write' : 'read'], [`${shown(prefix)}*`], [`${author}, ${dayAndTime(wall)}`]]
}

function revokedCells ({ name, serial, has_key: hasKey, author, wall }) {
  const what = [serial && `certificates made until ${dayAndTime(serial)}`, hasKey && 'a key']
  return [[name], [what.filter(Boolean).join(', and ') || '–'], [`${author}, ${dayAndTime(wall)}`]]
}
