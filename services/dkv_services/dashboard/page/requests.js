// Authenticated requests to the dashboard server.
//
// The login secret is kept in local storage. Unlike a cookie, local storage is private to one origin
// and is never sent automatically. The storage key includes the path, because a proxy may serve
// several dashboards from one origin.

const STORAGE_KEY = `dkv-secret ${new URL('.', location).pathname}`

// A secret from the URL is stored only after the server has accepted it. Otherwise a malicious link
// could overwrite the correct secret.
let secretFromUrl = new URLSearchParams(location.hash.slice(1)).get('secret')
if (secretFromUrl !== null) history.replaceState(null, '', './')

export function saveSecret(secret) {
  try {
    localStorage.setItem(STORAGE_KEY, secret)
    secretFromUrl = null
  } catch {
    // Without local storage, only the login link works, and only until the page is closed.
  }
}

export function getSecret() {
  try {
    return secretFromUrl || localStorage.getItem(STORAGE_KEY)
  } catch {
    return null
  }
}

function formatErrorMessage(message) {
  const capitalized = message.replace(/^[a-z]+ /, word => word[0].toUpperCase() + word.slice(1))
  return capitalized.replace(/\.?$/, '.')
}

// On failure, throw an error with a message for the user and the HTTP `status`, if there is one.
async function request(url, options = {}) {
  const headers = { ...options.headers, 'X-Dkv-Secret': encodeURIComponent(getSecret() ?? '') }
  const response = await fetch(url, { ...options, headers, redirect: 'error' }).catch(() => {
    throw new Error('Cannot reach the dashboard server.')
  })
  if (!response.ok) {
    const { message } = await response.json().catch(() => ({})) // A proxy's error pages are not JSON.
    const error = new Error(
      message ? formatErrorMessage(message) : `Request failed with HTTP status ${response.status}.`,
    )
    throw Object.assign(error, { status: response.status })
  }
  if (secretFromUrl) saveSecret(secretFromUrl)
  return response
}

export const fetchJson = async (url, options) => (await request(url, options)).json()

// Yield server-sent events. The built-in EventSource cannot send the authentication header.
export async function* streamEvents(url, signal) {
  const reader = (await request(url, { signal })).body.pipeThrough(new TextDecoderStream()).getReader()
  let buffer = ''
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const events = (buffer + chunk.value).split('\n\n')
    buffer = events.pop()
    for (const event of events) yield JSON.parse(event.slice('data: '.length))
  }
}
