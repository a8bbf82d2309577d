{"checks": [{"name": "queue", "service_id": "db", "ttl": "1h"}, {"id": "lag", "name": "Lag", "service_id": "db", "ttl": "1h"}]}
