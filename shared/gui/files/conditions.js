// Says in words which conditions of a resource are false.
import { html } from './preact.js';

/** Shows the warnings of a false `Effective` condition. Its message has one warning per line. */
const Ineffective = ({ message = '' }) => html`<div class="problem warning">
  <b>A part of this resource may have no effect.</b> <span class="quiet">Its condition Effective is false:</span>
  <ul>${message.split('\n').map((warning) => html`<li>${warning}</li>`)}</ul></div>`;

const Other = ({ type, reason, message }) => html`<div class="problem"><b>Its condition ${type} is false:</b> ${message ?? reason}</div>`;

export const Conditions = ({ of: { status } }) => (status?.conditions ?? []).filter((condition) => condition.status === 'False')
  .map((condition) => html`<${condition.type === 'Effective' ? Ineffective : Other} ...${condition} />`);
