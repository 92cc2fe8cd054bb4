// Services as the numbers about traffic name them: `{type, zone, namespace, name, port}`.
import { html } from './preact.js';
import { nameOf, to, zoneOf } from './parts.js';

const TYPES = {
  MeshService: ['msvc', 'meshservices'],
  MeshMultiZoneService: ['mzsvc', 'meshmultizoneservices'],
  MeshExternalService: ['extsvc', 'meshexternalservices'],
};

/** One text for each service, without its port. */
export const keyOf = (mesh, { type, zone = '', namespace = '', name }) => [type, mesh, zone, namespace, name].join('/');

/** The API's path of a type. */
export const collectionOf = (type) => TYPES[type]?.[1];

/** Whether the resources at this path of the API are services. */
export const isService = (collection) => Object.values(TYPES).some(([, path]) => path === collection);

/** The service that a resource is. */
export const serviceOf = (resource) => ({
  type: resource.type,
  zone: zoneOf(resource),
  namespace: resource.labels?.['k8s.kuma.io/namespace'] ?? '',
  name: nameOf(resource),
});

/** Returns the KRI of a service. The sum of many small services has none. */
export function kriOf(mesh, { type, zone = '', namespace = '', name }) {
  const [short] = TYPES[type] ?? [];
  return short && `kri_${short}_${mesh}_${zone}_${namespace}_${name}_`;
}

/** Address of a service's page. Its resource may have another name here, so that it is found by its KRI. */
export function pageOf(mesh, service) {
  const kri = kriOf(mesh, service);
  return kri && to('_kri', kri);
}

/** Names a workload or service with its namespace, if it has one: "web.shop". */
export const qualified = (name, namespace) => (namespace ? `${name}.${namespace}` : name);

/** The sum of many small ones has no page. */
export function Service({ mesh, service }) {
  const page = pageOf(mesh, service);
  return page ? html`<a href=${page}>${qualified(service.name, service.namespace)}</a>` : service.name;
}
