// What the history of a key and that of a folder have in common.

import { createElement } from './elements.js'
import { formatDateTime, formatNumber } from './format.js'

export const formatKind = kind => ({ expire: 'lease expired', revoke: 'lease revoked' })[kind] ?? kind

// `start` is where the history begins. Its time is 0 if the node does not know it.
export function compactionNotice({ revision, timestamp_ms: startedAt }) {
  const time = startedAt ? ` (${formatDateTime(startedAt)})` : ''
  return createElement('p.note', [
    `Older versions were compacted, and the history begins at revision ${formatNumber(revision)}${time}. `,
    'For older changes, see ',
    createElement('code', 'dkvctl backup log'),
    '.',
  ])
}
