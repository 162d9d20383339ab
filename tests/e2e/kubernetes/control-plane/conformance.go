//go:build tools

// Never compiled. The imports make `go mod tidy` keep the modules that ../build-conformance needs.
package main

import (
	_ "github.com/onsi/ginkgo/v2/ginkgo"
	_ "k8s.io/kubernetes/test/e2e"
)
