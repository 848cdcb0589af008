// The client quotas page.
import { allows, callApi, session } from './api.js'
import { confirmDestruction, openDialog, optionalNumber } from './dialogs.js'
import { action, card, dropdown, element, emptyState, field, footnote, input, muted, pageHeader, showWhen, table, updateContent } from './dom.js'
import { formatByteRate, formatRate } from './format.js'

/** Kafka's name of each limit, its label, its unit and its formatter. */
const LIMITS = [
  ['producer_byte_rate', 'Produce rate', 'Bytes per second.', formatByteRate],
  ['consumer_byte_rate', 'Consume rate', 'Bytes per second.', formatByteRate],
  ['controller_mutation_rate', 'Partition changes', 'Partitions created or deleted per second.', formatRate],
]

const ENTITY_TYPES = [['user', 'User'], ['client-id', 'Client ID']]

const alterObstacle = () => !allows(session, 'ALTER_CONFIGS') && 'This needs the AlterConfigs permission on the cluster.'

export function showQuotas(container) {
  const list = element('div')
  container.append(pageHeader('Quotas', action('Create quota', () => openQuotaDialog(), alterObstacle(), 'primary')), list)
  if (!allows(session, 'DESCRIBE_CONFIGS')) return list.append(card(null, emptyState('Not authorized', 'Quotas need the DescribeConfigs permission on the cluster.')))
  const columns = [...ENTITY_TYPES.map(([, label]) => [label]), ...LIMITS.map(([, label]) => [label, 'number']), ['', 'controls']]
  return async () => {
    const quotas = await callApi('quotas')
    updateContent(list,
      card(null, quotas.length ? table(columns, quotas.map(quotaRow)) : emptyState('No quotas yet', 'A quota throttles the clients of a user or with a client ID.')),
      footnote('Each broker enforces a quota on its own. A default applies to each user or client ID that has no quota of its own.'))
  }
}

const quotaRow = quota => [
  ...ENTITY_TYPES.map(([type]) => quota.entity[type] ?? muted(type in quota.entity ? 'default' : 'any')),
  ...LIMITS.map(([key, , , format]) => key in quota.limits ? element('span', { title: quota.limits[key] }, format(quota.limits[key])) : '–'),
  [action('Edit', () => openQuotaDialog(quota), alterObstacle()), action('Delete', () => confirmDeletion(quota), alterObstacle(), 'danger')],
]

const describeEntity = entity => Object.entries(entity).map(([type, name]) => name == null ? `the default ${type}` : `${type} ${name}`).join(' with ')

function entityFields([type, label], index) {
  const scope = dropdown(`${type} scope`, [['named', 'Named'], ['default', 'Default'], ['any', 'Any']], index === 0 ? 'named' : 'any')
  return element('div', { class: 'row' }, field(label, scope), showWhen(scope, ['named'], field(`Name of the ${type}`, input(type, { required: true }))))
}

function readEntity(values) {
  const types = ENTITY_TYPES.map(([type]) => type).filter(type => values[`${type} scope`] !== 'any')
  if (!types.length) throw new Error('Choose a user or a client ID.')
  return Object.fromEntries(types.map(type => [type, values[type] ?? null]))
}

/** Edits a quota, or creates one. */
const openQuotaDialog = quota => openDialog({
  title: quota ? `Edit the quota of ${describeEntity(quota.entity)}` : 'Create quota',
  content: [
    !quota && ENTITY_TYPES.map(entityFields),
    LIMITS.map(([key, label, hint]) => field(label, input(key, { type: 'number', min: 0, step: 'any', placeholder: 'No limit', value: quota?.limits[key] }), { hint })),
  ],
  submitLabel: 'Save',
  submit: async values => {
    const limits = LIMITS.map(([key]) => [key, optionalNumber(values[key])])
    if (limits.every(([, value]) => value == null)) throw new Error('Set at least one limit.')
    const changes = limits.filter(([key, value]) => value != quota?.limits[key])
    if (changes.length) await callApi('alter-quota', { entity: quota?.entity ?? readEntity(values), changes })
    return 'Saved the quota.'
  },
})

const confirmDeletion = ({ entity, limits }) => confirmDestruction({
  title: `Delete the quota of ${describeEntity(entity)}?`,
  consequence: 'Its clients fall back to a less specific quota, or are no longer throttled.',
  submitLabel: 'Delete quota',
  submit: async () => {
    await callApi('alter-quota', { entity, changes: Object.keys(limits).map(key => [key, null]) })
    return 'Deleted the quota.'
  },
})
