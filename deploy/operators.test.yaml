# The parts of the cert-manager and Prometheus Operator CRDs that the Helm chart uses, for deploy/check-kubernetes. The
# API server rejects any field that is not listed here. Look a field up in that project's reference before you add it.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: issuers.cert-manager.io }
spec:
  group: cert-manager.io
  scope: Namespaced
  names: { kind: Issuer, plural: issuers }
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              minProperties: 1
              maxProperties: 1
              properties:
                selfSigned: { type: object }
                ca: { type: object, required: [secretName], properties: { secretName: { type: string } } }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: certificates.cert-manager.io }
spec:
  group: cert-manager.io
  scope: Namespaced
  names: { kind: Certificate, plural: certificates }
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              required: [secretName, issuerRef]
              properties:
                secretName: { type: string }
                commonName: { type: string }
                duration: { type: string }
                isCA: { type: boolean }
                dnsNames: { type: array, items: { type: string } }
                ipAddresses: { type: array, items: { type: string } }
                usages: { type: array, items: { type: string, enum: [digital signature, server auth, client auth] } }
                issuerRef:
                  type: object
                  required: [name]
                  properties: { name: { type: string }, kind: { type: string }, group: { type: string } }
                privateKey:
                  type: object
                  properties:
                    algorithm: { type: string, enum: [ECDSA] }
                    size: { type: integer }
                    encoding: { type: string, enum: [PKCS8] }
                    rotationPolicy: { type: string, enum: [Never, Always] }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: servicemonitors.monitoring.coreos.com }
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: { kind: ServiceMonitor, plural: servicemonitors }
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              required: [selector, endpoints]
              properties:
                selector: { type: object, properties: { matchLabels: { type: object, additionalProperties: &string { type: string } } } }
                endpoints:
                  type: array
                  items:
                    type: object
                    properties:
                      port: *string
                      interval: *string
                      scheme: { type: string, enum: [http, https] }
                      tlsConfig:
                        type: object
                        properties:
                          serverName: *string
                          ca:
                            type: object
                            properties:
                              secret: &key { type: object, required: [key], properties: { name: *string, key: *string } }
                      authorization: { type: object, properties: { credentials: *key } }
                      relabelings:
                        type: array
                        items:
                          type: object
                          properties:
                            action: { type: string, enum: [replace] }
                            sourceLabels: { type: array, items: *string }
                            targetLabel: *string
                            replacement: *string
