# From docs/load-balancer.md#prefilters
apiVersion: landbridge.io/v1alpha1
kind: Prefilter
metadata:
  name: abuse
spec:
  cidrs: [203.0.113.0/24, "2001:db8:bad::/48", 198.51.100.99]
