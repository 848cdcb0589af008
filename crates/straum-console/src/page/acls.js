// The ACL page. A row holds all bindings that differ only in their operation.
import { allows, callApi, session } from './api.js'
import { confirmDestruction, openDialog } from './dialogs.js'
import {
  action, badge, card, checkbox, dropdown, element, emptyState, field, filterBox, input, notice, pageHeader, requestRefresh, showWhen, table,
  updateContent,
} from './dom.js'
import { pluralize } from './format.js'

/** The operations that apply to each resource type. */
const OPERATIONS = {
  TOPIC: ['READ', 'WRITE', 'CREATE', 'DELETE', 'ALTER', 'DESCRIBE', 'DESCRIBE_CONFIGS', 'ALTER_CONFIGS', 'ALL'],
  GROUP: ['READ', 'DELETE', 'DESCRIBE', 'DESCRIBE_CONFIGS', 'ALTER_CONFIGS', 'ALL'],
  CLUSTER: ['CREATE', 'ALTER', 'DESCRIBE', 'DESCRIBE_CONFIGS', 'ALTER_CONFIGS', 'IDEMPOTENT_WRITE', 'CLUSTER_ACTION', 'ALL'],
  TRANSACTIONAL_ID: ['WRITE', 'DESCRIBE', 'ALL'],
}

const ACCESS_LABELS = { none: 'None', read: 'Read only', write: 'Write only', both: 'Read and write', custom: 'Custom' }

const PATTERN_HINT = 'A name, a prefix followed by *, or * for all.'

/** Converts a name in the API to Kafka's: `DESCRIBE_CONFIGS` to `DescribeConfigs`. */
const toLabel = name => name.toLowerCase().replace(/(?:^|_)(.)/g, (_, letter) => letter.toUpperCase())

const hasAclAccess = () => session.are_acls_enforced || session.is_super_user
export const mayListAcls = () => hasAclAccess() && allows(session, 'DESCRIBE')
export const mayAlterAcls = () => hasAclAccess() && allows(session, 'ALTER')
const alterObstacle = () => !mayAlterAcls() && 'This needs a super user, or the Alter permission on a cluster that enforces ACLs.'

export const enforcementNotice = () => !session.are_acls_enforced && notice('warning',
  element('b', {}, 'ACLs are not enforced. '), 'Every client may read, write and delete any topic. Start a broker with --acls and --super-user to enforce them.')

/** Describes the resources of a binding: "topic orders", "groups shop-*", "all topics". */
export function describeResource({ resource, pattern, name }) {
  const type = resource.toLowerCase().replace('_id', ' ID').replace('_', ' ')
  if (resource === 'CLUSTER') return 'the cluster'
  if (pattern === 'PREFIXED') return `${type}s starting with ${name}`
  return name === '*' ? `all ${type}s` : `${type} ${name}`
}

export function showAcls(container) {
  const [filter, list] = [filterBox('Filter by principal or resource', requestRefresh), element('div')]
  updateContent(container, pageHeader('ACLs', action('Create ACL', openCreateDialog, alterObstacle(), 'primary')), enforcementNotice())
  if (!mayListAcls()) {
    const reason = session.are_acls_enforced ? 'ACLs need the Describe permission on the cluster.' : 'Until ACLs are enforced, only super users may see and change them.'
    return container.append(card(null, emptyState('Not authorized', reason)))
  }
  container.append(filter, list)
  return async () => {
    const acls = await callApi('acls')
    const matches = acl => `${acl.principal} ${describeResource(acl)}`.toLowerCase().includes(filter.value.toLowerCase())
    const rules = toRules(acls.filter(matches))
    const columns = [['Principal', 'name'], ['Permission'], ['Operations'], ['Resource'], ['Host'], ['', 'controls']]
    updateContent(list, card(null, rules.length ? table(columns, rules.map(ruleRow)) : emptyState(acls.length ? 'No ACLs match the filter' : 'No ACLs yet')))
  }
}

/** Groups bindings into rules, each of which is a binding with a list of operations. */
function toRules(bindings) {
  const rules = new Map()
  for (const { operation, ...rest } of bindings) {
    const key = JSON.stringify(rest)
    rules.set(key, { ...rest, operations: [...rules.get(key)?.operations ?? [], operation] })
  }
  return [...rules.values()].sort((a, b) => a.principal.localeCompare(b.principal))
}

const toBindings = ({ operations, ...rest }) => operations.map(operation => ({ ...rest, operation }))

const ruleRow = rule => [
  rule.principal, badge(toLabel(rule.permission), rule.permission === 'DENY' ? 'bad' : 'good'), rule.operations.map(toLabel).join(', '),
  describeResource(rule), rule.host === '*' ? 'any' : rule.host,
  [action('Edit', () => openEditDialog(rule), alterObstacle()), action('Delete', () => confirmDeletion(rule), alterObstacle(), 'danger')],
]

/** Parses `orders`, `shop-*` or `*`. */
const parsePattern = text => text.length > 1 && text.endsWith('*') ? { pattern: 'PREFIXED', name: text.slice(0, -1) } : { pattern: 'LITERAL', name: text }

/** Creates the fields that choose one of these levels of access to topics. */
export function accessFields(levels, access = dropdown('access', levels.map(level => [level, ACCESS_LABELS[level]]))) {
  return [
    field('Access', access),
    showWhen(access, ['read', 'write', 'both'], field('Topics', input('topics', { required: true, value: '*' }), { hint: PATTERN_HINT })),
    showWhen(access, ['read', 'both'], field('Consumer groups', input('groups', { placeholder: 'Those that start with the username' }), { hint: 'The user may join these groups and commit their offsets. * is all groups.' })),
  ]
}

/** Returns the bindings for the values of `accessFields`. */
export function accessBindings(principal, { access, topics, groups }) {
  const ownGroups = `${principal.replace(/^User:|\*$/g, '')}*`
  const mayRead = ['read', 'both'].includes(access)
  if (mayRead && !groups && ownGroups === '*') throw new Error('Enter the consumer groups.')
  const allow = (resource, text, operation) => ({ principal, host: '*', permission: 'ALLOW', resource, ...parsePattern(text), operation })
  return [
    ...mayRead ? [allow('TOPIC', topics, 'READ'), allow('GROUP', groups || ownGroups, 'READ')] : [],
    ...['write', 'both'].includes(access) ? [allow('TOPIC', topics, 'WRITE')] : [],
  ]
}

const operationBoxes = (operations, checked = []) => element('fieldset', {}, element('legend', {}, 'Operations'),
  operations.map(operation => checkbox(toLabel(operation), `operation ${operation}`, { checked: checked.includes(operation) })))

function checkedOperations(values) {
  const operations = Object.keys(values).filter(name => name.startsWith('operation ')).map(name => name.split(' ')[1])
  if (!operations.length) throw new Error('Select at least one operation.')
  return operations
}

function openCreateDialog() {
  const access = dropdown('access', ['read', 'write', 'both', 'custom'].map(level => [level, ACCESS_LABELS[level]]))
  const resource = dropdown('resource', Object.keys(OPERATIONS).map(type => [type, toLabel(type)]))
  const custom = element('div', { class: 'fields' },
    element('div', { class: 'row' }, field('Permission', dropdown('permission', [['ALLOW', 'Allow'], ['DENY', 'Deny']])), field('Resource type', resource)),
    showWhen(resource, ['TOPIC', 'GROUP', 'TRANSACTIONAL_ID'], field('Resource name', input('name', { required: true }), { hint: PATTERN_HINT })),
    Object.entries(OPERATIONS).map(([type, operations]) => showWhen(resource, [type], operationBoxes(operations))),
    field('Host', input('host', { required: true, value: '*' }), { hint: 'An IP address, a subnet, or * for any.' }))
  showWhen(access, ['custom'], custom)
  access.addEventListener('change', () => access.value === 'custom' && resource.dispatchEvent(new Event('change')))
  openDialog({
    title: 'Create ACL',
    content: [field('Principal', input('principal', { required: true, placeholder: 'User:alice' })), accessFields([], access), custom],
    submitLabel: 'Create',
    submit: async values => {
      const { permission, resource, name = 'kafka-cluster', host } = values
      const principal = values.principal.includes(':') ? values.principal : `User:${values.principal}`
      const bindings = values.access === 'custom'
        ? toBindings({ principal, permission, resource, host, ...parsePattern(name), operations: checkedOperations(values) })
        : accessBindings(principal, values)
      await callApi('create-acls', bindings)
      return `Created ${pluralize(bindings.length, 'ACL')}.`
    },
  })
}

const describeRule = rule => `${toLabel(rule.permission)} ${rule.principal} on ${describeResource(rule)}`

const openEditDialog = rule => openDialog({
  title: 'Edit ACL',
  content: [element('p', {}, describeRule(rule)), operationBoxes([...new Set([...OPERATIONS[rule.resource] ?? [], ...rule.operations])], rule.operations)],
  submitLabel: 'Save',
  submit: async values => {
    const operations = checkedOperations(values)
    const removed = rule.operations.filter(operation => !operations.includes(operation))
    // Recreating the others would undo a revocation that was made while the dialog was open.
    const added = operations.filter(operation => !rule.operations.includes(operation))
    if (added.length) await callApi('create-acls', toBindings({ ...rule, operations: added }))
    if (removed.length) await callApi('delete-acls', toBindings({ ...rule, operations: removed }))
    return 'Saved the ACL.'
  },
})

const confirmDeletion = rule => confirmDestruction({
  title: 'Delete ACL?',
  consequence: `${describeRule(rule)}: ${rule.operations.map(toLabel).join(', ')}. This takes effect at once, also on open connections.`,
  submitLabel: 'Delete ACL',
  submit: async () => {
    await callApi('delete-acls', toBindings(rule))
    return `Deleted ${pluralize(rule.operations.length, 'ACL')}.`
  },
})
