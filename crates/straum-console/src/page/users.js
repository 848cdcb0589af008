// The users page: SCRAM credentials, and a shortcut to a new user's first ACLs.
import { accessFields, accessBindings, enforcementNotice, mayAlterAcls, mayListAcls, describeResource } from './acls.js'
import { allows, callApi, session } from './api.js'
import { confirmDestruction, openDialog } from './dialogs.js'
import { action, card, element, emptyState, field, filterBox, footnote, input, muted, pageHeader, requestRefresh, table, updateContent } from './dom.js'

const alterObstacle = () => !session.may_alter_users && 'This needs a super user, or the Alter permission on the cluster.'

const passwordObstacle = () => alterObstacle() ||
  !session.is_confidential && "Passwords can only be set over TLS or from the broker's host."

export function showUsers(container) {
  const [filter, list] = [filterBox('Filter users', requestRefresh), element('div')]
  container.append(pageHeader('Users', action('Create user', openCreateDialog, passwordObstacle(), 'primary')))
  if (!allows(session, 'DESCRIBE')) return container.append(card(null, emptyState('Not authorized', 'Users need the Describe permission on the cluster.')))
  container.append(filter, list)
  return async () => {
    const [users, acls] = await Promise.all([callApi('users'), mayListAcls() ? callApi('acls') : null])
    const rows = users.filter(user => user.name.toLowerCase().includes(filter.value.toLowerCase())).map(user => userRow(user, acls))
    const placeholder = users.length ? emptyState('No users match the filter') : emptyState('No users yet', 'Users authenticate on SASL listeners, and sign in to this console.')
    updateContent(list, enforcementNotice(),
      card(null, rows.length ? table([['User', 'name'], ['Own ACLs', 'wide'], ['SCRAM mechanisms'], ['', 'controls']], rows) : placeholder),
      passwordObstacle() && footnote(passwordObstacle()))
  }
}

function userRow({ name, mechanisms }, acls) {
  const own = acls?.filter(acl => acl.principal === `User:${name}`)
  const summary = own?.slice(0, 3).map(acl => `${acl.permission === 'DENY' ? 'deny ' : ''}${acl.operation.toLowerCase()} ${describeResource(acl)}`).join(', ')
  return [
    name, own?.length ? summary + (own.length > 3 ? `, and ${own.length - 3} more` : '') : muted(own ? 'none' : '–'), mechanisms.join(', ').replaceAll('SCRAM-', ''),
    [action('Change password', () => openPasswordDialog(name), passwordObstacle()), action('Delete', () => confirmDeletion(name), alterObstacle(), 'danger')],
  ]
}

const passwordField = label => field(label, input('password', { type: 'password', required: true, autocomplete: 'new-password' }))

function openCreateDialog() {
  let created = null // A retry after a failure of the second step must not create the user again.
  openDialog({
    title: 'Create user',
    content: [field('Username', input('user', { required: true })), passwordField('Password'), mayAlterAcls() && accessFields(['none', 'read', 'write', 'both']), enforcementNotice()],
    submitLabel: 'Create',
    submit: async values => {
      const { user, password } = values
      if (user === '*') throw new Error('In ACLs, * stands for all users. Choose another name.')
      if (user === 'ANONYMOUS') throw new Error('In ACLs, ANONYMOUS stands for unauthenticated clients. Choose another name.')
      await callApi(created === user ? 'set-password' : 'create-user', { user, password })
      created = user
      const bindings = accessBindings(`User:${user}`, values)
      if (bindings.length) await callApi('create-acls', bindings)
      return `Created user ${user}.`
    },
  })
}

const openPasswordDialog = user => openDialog({
  title: `Change the password of ${user}`,
  content: [passwordField('New password'), element('p', { class: 'muted' }, "This ends the user's console sessions. Open Kafka connections continue.")],
  submitLabel: 'Change password',
  submit: async ({ password }) => {
    await callApi('set-password', { user, password })
    return `Changed the password of ${user}.`
  },
})

const confirmDeletion = user => confirmDestruction({
  title: `Delete user ${user}?`,
  consequence: `${user === session.user ? 'This is you. ' : ''}The user's connections are closed. ACLs and quotas that name the user remain.`,
  submitLabel: 'Delete user',
  submit: async () => {
    await callApi('delete-user', { user })
    return `Deleted user ${user}.`
  },
})
