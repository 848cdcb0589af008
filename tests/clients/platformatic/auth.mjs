// Client security settings, from the environment that tests/security/auth.sh exports.
import { readFileSync } from 'node:fs'

const { TLS_FILES, SASL_MECHANISM: mechanism, SASL_USER: username, SASL_PASSWORD: password } = process.env
const file = name => readFileSync(`${TLS_FILES}/${name}`, 'utf8')

export function securitySettings() {
  if (!TLS_FILES) return {}
  const tls = { ca: [file('ca.pem')] }
  if (!mechanism) return { tls: { ...tls, cert: file('client.pem'), key: file('client.key') } }
  if (mechanism === 'OAUTHBEARER') return { tls, sasl: { mechanism, token: file('token') } }
  return { tls, sasl: { mechanism, username, password } }
}
