// Karpenter's own controllers, with a cloud provider whose machines are nodes of the test cluster.
// SLIMFAAS_CLUSTER_TOOL names the binary of tests/cluster, which starts and stops them.
package main

import (
	"log"
	"os"

	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/karpenter/pkg/cloudprovider/overlay"
	"sigs.k8s.io/karpenter/pkg/controllers"
	"sigs.k8s.io/karpenter/pkg/controllers/state"
	"sigs.k8s.io/karpenter/pkg/operator"
)

func main() {
	ctx, op := operator.NewOperator()

	// All nodes share one machine, so each reports the same capacity as the first.
	var first corev1.Node
	if err := op.GetAPIReader().Get(ctx, client.ObjectKey{Name: "node-1"}, &first); err != nil {
		log.Fatalf("failed to read the first node: %v", err)
	}

	nodes := &provider{
		client:       op.GetClient(),
		tool:         os.Getenv("SLIMFAAS_CLUSTER_TOOL"),
		instanceType: newInstanceType(first.Status.Allocatable),
		machines:     map[string]machine{},
	}
	decorated := overlay.Decorate(nodes, op.GetClient(), op.InstanceTypeStore)

	op.WithControllers(ctx, controllers.NewControllers(
		ctx,
		op.Manager,
		op.Clock,
		op.GetClient(),
		op.EventRecorder,
		decorated,
		nodes,
		state.NewCluster(op.Clock, op.GetClient(), decorated),
		op.InstanceTypeStore,
		op.PredictionStore,
	)...).Start(ctx)
}
