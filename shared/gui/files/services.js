// Helpers for services in the form that traffic statistics use: `{type, zone, namespace, name, port}`.
import { html } from './preact.js';
import { nameOf, namespaceOf, to, zoneOf } from './parts.js';

const TYPES = {
  MeshService: ['msvc', 'meshservices'],
  MeshMultiZoneService: ['mzsvc', 'meshmultizoneservices'],
  MeshExternalService: ['extsvc', 'meshexternalservices'],
};

/** Returns a unique key for a service. The port is not part of it. */
export const keyOf = (mesh, { type, zone = '', namespace = '', name }) => [type, mesh, zone, namespace, name].join('/');

/** The API's path of a type. */
export const collectionOf = (type) => TYPES[type]?.[1];

/** Whether the resources at this path of the API are services. */
export const isService = (collection) => Object.values(TYPES).some(([, path]) => path === collection);

/** Converts a service resource to the form that traffic statistics use. */
export const serviceOf = (resource) => ({
  type: resource.type,
  zone: zoneOf(resource),
  namespace: namespaceOf(resource),
  name: nameOf(resource),
});

/** Returns the KRI of a service. The entry that aggregates many small services has no KRI. */
export function kriOf(mesh, { type, zone = '', namespace = '', name }) {
  const [short] = TYPES[type] ?? [];
  return short && `kri_${short}_${mesh}_${zone}_${namespace}_${name}_`;
}

/** Splits a KRI into its `name` and its `port`. Returns `undefined` for any other text. */
export function parseKri(text) {
  const [prefix, , , , , name, port] = text.split('_');
  return prefix === 'kri' && name ? { name, port } : undefined;
}

/** Returns the id of a node on the map. It has the form of a KRI, also for a node that is no resource. */
export function idOf(mesh, service) {
  const { type = '', zone = '', namespace = '', name } = service;
  return kriOf(mesh, service) ?? `kri_${type.toLowerCase()}_${mesh}_${zone}_${namespace}_${name}_`;
}

/** Returns the address of a service's neighbourhood on the map. */
export const mapOf = (mesh, service) => to('map', idOf(mesh, service));

/** Returns the address of the page Why for an edge, if the edge leads to one service. */
export function whyOf({ mesh, from, to: service }) {
  const kri = kriOf(mesh, service);
  return kri && to('meshes', mesh, '_why', qualified(from.workload, from.namespace), kri + (service.port ?? ''));
}

const TYPE_WORDS = { MeshMultiZoneService: 'multi-zone', MeshExternalService: 'external', MeshPassthrough: 'outside of the mesh' };

/** Returns the display text of a service's type, or `undefined` for a MeshService. */
export const typeOf = ({ type }) => TYPE_WORDS[type];

/** Names a service in full: "web.shop in east". */
export const titleOf = (mesh, service) => [
  qualified(service.name, service.namespace), service.zone && `in ${service.zone}`, typeOf(service) && `(${typeOf(service)})`, mesh !== 'default' && `of mesh ${mesh}`,
].filter(Boolean).join(' ');

/** Returns the address of a service's page. It uses the KRI, because the stored name may differ at this control plane. */
export function pageOf(mesh, service) {
  const kri = kriOf(mesh, service);
  return kri && to('_kri', kri);
}

/** Names a workload or service with its namespace, if it has one: "web.shop". */
export const qualified = (name, namespace) => (namespace ? `${name}.${namespace}` : name);

/** Links to the page of a service. Passthrough and the entry that aggregates many small services have no page. */
export function Service({ mesh, service }) {
  const page = pageOf(mesh, service);
  return page ? html`<a href=${page}>${qualified(service.name, service.namespace)}</a>` : service.name;
}
