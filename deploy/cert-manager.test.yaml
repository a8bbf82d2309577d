# What the Helm chart uses of cert-manager's Issuer and Certificate, for deploy/check-kubernetes. The API server refuses
# a field that is not named here: look it up in cert-manager's reference before you add it.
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
