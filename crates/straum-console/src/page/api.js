// The client of the console's API.

const csrfToken = document.querySelector('meta[name=token]').content

/** A failed API call. `status` is the HTTP status, or 0 if the broker did not respond. */
export class ApiError extends Error {
  constructor(message, status) {
    super(message[0].toUpperCase() + message.slice(1))
    this.status = status
  }
}

/** The time after which a call is abandoned. A paused broker keeps its connections open. */
const TIMEOUT_MS = 30e3
const POLL_TIMEOUT_MS = 12e3
const POLLED = ['cluster', 'chart', 'topics', 'topic', 'groups', 'group']

/** Calls an endpoint and returns its JSON response. */
export async function callApi(endpoint, params = {}) {
  const response = await fetch('console/api/' + endpoint, {
    method: 'POST',
    headers: { 'x-straum-token': csrfToken, 'idempotency-key': crypto.getRandomValues(new Uint32Array(4)).join('-') },
    body: JSON.stringify(params),
    signal: AbortSignal.timeout(POLLED.includes(endpoint) ? POLL_TIMEOUT_MS : TIMEOUT_MS),
  }).catch(() => {
    const caveat = POLLED.includes(endpoint) ? '' : ' If you asked for a change, it may still happen: check before you try again.'
    throw new ApiError('The broker that serves this console is not responding.' + caveat, 0)
  })
  if (response.status === 412) location.reload() // The broker has restarted and has a new CSRF token.
  if (response.ok) return response.json()
  const body = await response.json().catch(() => ({}))
  throw new ApiError(body.error || `The broker responded with HTTP status ${response.status}.`, response.status)
}

/** The signed-in user and that user's permissions on the cluster. The entry point fills it in. */
export const session = { allowed: [] }

/** Returns whether ACLs may hide topics and groups from the user. */
export const isRestricted = () => session.are_acls_enforced && !session.is_super_user

/** Returns whether a topic, a group or the session allows an ACL operation, such as `ALTER`. */
export const allows = (resource, operation) => resource.allowed.includes(operation)
