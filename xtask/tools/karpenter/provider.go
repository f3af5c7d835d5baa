package main

import (
	"context"
	"fmt"
	"log"
	"maps"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/awslabs/operatorpkg/status"
	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/controller-runtime/pkg/client"
	kwok "sigs.k8s.io/karpenter/kwok/apis/v1alpha1"
	v1 "sigs.k8s.io/karpenter/pkg/apis/v1"
	"sigs.k8s.io/karpenter/pkg/cloudprovider"
	"sigs.k8s.io/karpenter/pkg/scheduling"
)

// The labels of the only instance type.
var labels = map[string]string{
	corev1.LabelInstanceTypeStable: "standard",
	corev1.LabelArchStable:         runtime.GOARCH,
	corev1.LabelOSStable:           runtime.GOOS,
	corev1.LabelTopologyZone:       "local",
	v1.CapacityTypeLabelKey:        v1.CapacityTypeOnDemand,
}

func newInstanceType(capacity corev1.ResourceList) *cloudprovider.InstanceType {
	return &cloudprovider.InstanceType{
		Name:         labels[corev1.LabelInstanceTypeStable],
		Requirements: scheduling.NewLabelRequirements(labels),
		Offerings: cloudprovider.Offerings{
			{Requirements: scheduling.NewLabelRequirements(labels), Price: 1, Available: true},
		},
		Capacity: capacity,
		Overhead: &cloudprovider.InstanceTypeOverhead{},
	}
}

// provider implements cloudprovider.CloudProvider. It keeps its machines in memory, because the
// process lasts as long as the cluster.
type provider struct {
	client       client.Client
	tool         string
	instanceType *cloudprovider.InstanceType

	mutex    sync.Mutex
	machines map[string]machine // by provider ID
}

type machine struct {
	claim     *v1.NodeClaim
	terminate context.CancelFunc
}

// Create returns at once, as a cloud's API does. The node boots after the delay of its node class.
func (p *provider) Create(ctx context.Context, request *v1.NodeClaim) (*v1.NodeClaim, error) {
	var class kwok.KWOKNodeClass
	if err := p.client.Get(ctx, client.ObjectKey{Name: request.Spec.NodeClassRef.Name}, &class); err != nil {
		return nil, fmt.Errorf("reading the node class: %w", err)
	}

	claim := request.DeepCopy()
	claim.Labels = maps.Clone(labels)
	maps.Copy(claim.Labels, request.Labels)
	claim.Status.ProviderID = "slimfaas://" + claim.Name
	claim.Status.Capacity = p.instanceType.Capacity
	claim.Status.Allocatable = p.instanceType.Allocatable()

	lifetime, terminate := context.WithCancel(context.Background())
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.machines[claim.Status.ProviderID] = machine{claim: claim, terminate: terminate}

	go func() {
		if err := p.runMachine(lifetime, claim, class.Spec.NodeRegistrationDelay.Duration); err != nil {
			log.Printf("the machine of %s failed: %v", claim.Name, err)
		}

		p.mutex.Lock()
		defer p.mutex.Unlock()
		delete(p.machines, claim.Status.ProviderID)
	}()
	return claim.DeepCopy(), nil
}

// runMachine adds a node after the delay, and removes it when its lifetime ends.
func (p *provider) runMachine(lifetime context.Context, claim *v1.NodeClaim, delay time.Duration) error {
	select {
	case <-lifetime.Done():
		return nil
	case <-time.After(delay):
	}

	arguments := []string{"node", "add", "--provider-id", claim.Status.ProviderID}
	unregistered := []corev1.Taint{v1.UnregisteredNoExecuteTaint}
	for _, taint := range slices.Concat(unregistered, claim.Spec.Taints, claim.Spec.StartupTaints) {
		arguments = append(arguments, "--taint", taint.ToString())
	}
	name, err := p.runTool(arguments...)
	if err != nil {
		return fmt.Errorf("adding a node: %w", err)
	}

	<-lifetime.Done()
	if _, err := p.runTool("node", "remove", name); err != nil {
		return fmt.Errorf("removing %s: %w", name, err)
	}
	return nil
}

func (p *provider) runTool(arguments ...string) (string, error) {
	command := exec.Command(p.tool, arguments...)
	command.Stderr = os.Stderr
	output, err := command.Output()
	return strings.TrimSpace(string(output)), err
}

// Delete begins the termination. Karpenter repeats the call until the machine is not found.
func (p *provider) Delete(_ context.Context, claim *v1.NodeClaim) error {
	found, err := p.find(claim.Status.ProviderID)
	if err != nil {
		return err
	}
	found.terminate()
	return nil
}

func (p *provider) Get(_ context.Context, providerID string) (*v1.NodeClaim, error) {
	found, err := p.find(providerID)
	if err != nil {
		return nil, err
	}
	return found.claim.DeepCopy(), nil
}

func (p *provider) find(providerID string) (machine, error) {
	p.mutex.Lock()
	defer p.mutex.Unlock()

	found, ok := p.machines[providerID]
	if !ok {
		return machine{}, cloudprovider.NewNodeClaimNotFoundError(fmt.Errorf("no machine %q", providerID))
	}
	return found, nil
}

func (p *provider) List(context.Context) ([]*v1.NodeClaim, error) {
	p.mutex.Lock()
	defer p.mutex.Unlock()

	var claims []*v1.NodeClaim
	for _, running := range p.machines {
		claims = append(claims, running.claim.DeepCopy())
	}
	return claims, nil
}

func (p *provider) GetInstanceTypes(context.Context, *v1.NodePool) ([]*cloudprovider.InstanceType, error) {
	return []*cloudprovider.InstanceType{p.instanceType}, nil
}

// GetSupportedNodeClasses borrows the class of Karpenter's KWOK provider, whose only setting is the
// delay. Nothing else of KWOK is used.
func (p *provider) GetSupportedNodeClasses() []status.Object {
	return []status.Object{&kwok.KWOKNodeClass{}}
}

func (p *provider) GetDriftStatus(context.Context, *v1.NodeClaim) (cloudprovider.DriftStatus, error) {
	return cloudprovider.NotDrifted, nil
}

func (p *provider) Reboot(context.Context, *v1.NodeClaim, string, v1.DisruptionReason) error {
	return cloudprovider.NewNodeRebootNotImplementedError()
}

func (p *provider) RepairPolicies() []cloudprovider.RepairPolicy {
	return nil
}

func (p *provider) Name() string {
	return "slimfaas-test-cluster"
}
