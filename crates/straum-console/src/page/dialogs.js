// Modal forms, the confirmation before anything is destroyed, and the message after an action.
import { button, element, field, input, requestRefresh } from './dom.js'

const TOAST_MS = 5000
let toastTimer

function showToast(text) {
  const toast = document.getElementById('toast')
  toast.textContent = text
  clearTimeout(toastTimer)
  toastTimer = setTimeout(() => toast.replaceChildren(), TOAST_MS)
}

/**
 * Opens a modal form. `submit` gets its values, and returns the message to show on success, if any. If it fails,
 * the form stays open and shows the error.
 */
export function openDialog({ title, content, submitLabel, isDestructive = false, submit }) {
  const error = element('p', { class: 'notice bad', role: 'alert', hidden: true })
  const submitButton = element('button', { class: isDestructive ? 'primary danger' : 'primary' }, submitLabel)
  const form = element('form', { onsubmit },
    element('h2', {}, title), content, error,
    element('div', { class: 'actions' }, button('Cancel', () => dialog.close()), submitButton))
  const dialog = element('dialog', { 'aria-label': title, onclose: () => dialog.remove() }, form)
  async function onsubmit(event) {
    event.preventDefault()
    error.hidden = submitButton.disabled = true
    try {
      const message = await submit(Object.fromEntries(new FormData(form)))
      dialog.close()
      if (message) showToast(message)
    } catch (failure) {
      Object.assign(error, { hidden: false, textContent: failure.message })
    }
    submitButton.disabled = false
    requestRefresh()
  }
  document.body.append(dialog)
  dialog.showModal()
}

/** Asks before something is destroyed. With a `name`, the user must type it. */
export function confirmDestruction({ title, consequence, name, submitLabel, submit }) {
  openDialog({
    title, submitLabel, isDestructive: true,
    content: [element('p', {}, consequence), name != null && field(`Type ${name} to confirm`, input('confirmation', { required: true }))],
    submit: ({ confirmation }) => {
      if (name != null && confirmation !== name) throw new Error('The name does not match.')
      return submit()
    },
  })
}

/** Parses a text area with one pair per line, such as `name=value`. */
export function parsePairs(text, separator) {
  return text.split('\n').filter(line => line.trim()).map(line => {
    const index = line.indexOf(separator)
    if (index < 0) throw new Error(`"${line}" has no "${separator}".`)
    return [line.slice(0, index).trim(), line.slice(index + 1).trim()]
  })
}

/** Parses an optional number field. */
export const optionalNumber = text => text ? Number(text) : null
