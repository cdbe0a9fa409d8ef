// Streams, events and graphs.
#include "state.hpp"

using namespace emulated;

namespace
{

CUgraph_st *capture_of(cudaEvent_t event)
{
	for (auto *capture : state.captures)
		if (capture->id == event->capture_id)
			return capture;
	return nullptr;
}

cudaError_t ask_event(Lock &lock, cudaEvent_t event, bool waits)
{
	if (auto *capture = capture_of(event))
		return invalidate(capture, cudaErrorCapturedEvent);
	REFUSE_DURING_CAPTURE;
	return ask(lock, event->position, waits);
}

cudaError_t record(cudaEvent_t event, CUstream_st *stream)
{
	if (event->device != stream->device)
		return fail(cudaErrorInvalidResourceHandle);
	event->capture_id = stream->capture ? stream->capture->id : 0;
	event->position = stream->capture ? Position{} : Position{stream, stream->queued};
	return cudaSuccess;
}

cudaStreamCaptureStatus status_of(cudaStream_t given)
{
	CUgraph_st *capture = stream_of(given)->capture;
	return !capture                  ? cudaStreamCaptureStatusNone
	       : capture->is_invalidated ? cudaStreamCaptureStatusInvalidated
					 : cudaStreamCaptureStatusActive;
}

} // namespace

extern "C" {

// PyTorch's streams are all cudaStreamNonBlocking, so none waits for the default stream.
cudaError_t cudaStreamCreateWithPriority(cudaStream_t *stream, unsigned, int priority)
{
	BEGIN_CALL;
	make_context(current_device);
	state.streams.push_back(*stream = new CUstream_st{current_device, priority});
	return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t *stream, unsigned flags)
{
	return cudaStreamCreateWithPriority(stream, flags, 0);
}

cudaError_t cudaStreamDestroy(cudaStream_t)
{
	return cudaSuccess;
}

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int *priority)
{
	BEGIN_CALL;
	*priority = stream_of(stream)->priority;
	return cudaSuccess;
}

cudaError_t cudaStreamQuery(cudaStream_t stream)
{
	BEGIN_CALL;
	return ask_stream(lock, stream_of(stream), false);
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream)
{
	BEGIN_CALL;
	return ask_stream(lock, stream_of(stream), true);
}

cudaError_t cudaStreamWaitEvent(cudaStream_t given, cudaEvent_t event, unsigned flags)
{
	BEGIN_CALL;
	CUstream_st *stream = stream_of(given);
	if (CUgraph_st *capture =
		    capture_of(event)) { // the stream joins the capture, whose jobs run in the order of their calls
		if (!std::exchange(stream->capture, capture))
			capture->streams.push_back(stream);
		return cudaSuccess;
	}
	if (stream->capture)
		return event->position.stream && !flags ? invalidate(stream->capture, cudaErrorStreamCaptureIsolation)
							: cudaSuccess;
	return enqueue(stream, {WAIT, nullptr, event->position});
}

cudaError_t cudaEventCreateWithFlags(cudaEvent_t *event, unsigned)
{
	BEGIN_CALL;
	make_context(current_device);
	*event = new CUevent_st{current_device};
	return cudaSuccess;
}

cudaError_t cudaEventCreate(cudaEvent_t *event)
{
	return cudaEventCreateWithFlags(event, 0);
}

cudaError_t cudaEventDestroy(cudaEvent_t event)
{
	BEGIN_CALL;
	delete event;
	return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream)
{
	BEGIN_CALL;
	return record(event, stream_of(stream));
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned)
{
	return cudaEventRecord(event, stream);
}

cudaError_t cudaEventQuery(cudaEvent_t event)
{
	BEGIN_CALL;
	return ask_event(lock, event, false);
}

cudaError_t cudaEventSynchronize(cudaEvent_t event)
{
	BEGIN_CALL;
	return ask_event(lock, event, true);
}

cudaError_t cudaEventElapsedTime(float *ms, cudaEvent_t, cudaEvent_t)
{
	*ms = 1;
	return cudaSuccess;
}

cudaError_t cudaLaunchHostFunc(cudaStream_t stream, cudaHostFn_t function, void *data)
{
	BEGIN_CALL;
	return enqueue(stream_of(stream), {KERNEL, [=] { function(data); }});
}

// ---- graphs ---------------------------------------------------------------------------------------------------------

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode *mode)
{
	std::swap(*mode, capture_mode);
	return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus *status)
{
	BEGIN_CALL;
	*status = status_of(stream);
	return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus *status, unsigned long long *id,
				     cudaGraph_t *graph, const cudaGraphNode_t **, const cudaGraphEdgeData **,
				     size_t *number)
{
	BEGIN_CALL;
	CUgraph_st *capture = stream_of(stream)->capture;
	*status = status_of(stream);
	if (id)
		*id = capture ? capture->id : 0;
	if (graph)
		*graph = capture;
	if (number)
		*number = 0;
	return cudaSuccess;
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode mode)
{
	BEGIN_CALL;
	if ((uintptr_t)stream <= 2 || stream->capture)
		return fail(cudaErrorIllegalState);
	state.captures.push_back(stream->capture = new CUgraph_st{
					 {}, {stream}, std::this_thread::get_id(), mode, ++state.capture_count});
	return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t *graph)
{
	BEGIN_CALL;
	CUgraph_st *capture = stream_of(stream)->capture;
	if (!capture)
		return fail(cudaErrorIllegalState);
	for (auto *member : capture->streams)
		member->capture = nullptr;
	std::erase(state.captures, capture);
	*graph = capture->is_invalidated ? nullptr : capture;
	return *graph ? cudaSuccess : fail(cudaErrorStreamCaptureInvalidated);
}

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t *, size_t *number)
{
	*number = graph->jobs.size();
	return cudaSuccess;
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t *made, cudaGraph_t graph, unsigned long long)
{
	*made = new CUgraphExec_st{graph->jobs};
	return cudaSuccess;
}

cudaError_t cudaGraphDestroy(cudaGraph_t graph)
{
	delete graph;
	return cudaSuccess;
}

cudaError_t cudaGraphExecDestroy(cudaGraphExec_t graph)
{
	delete graph;
	return cudaSuccess;
}

cudaError_t cudaGraphLaunch(cudaGraphExec_t graph, cudaStream_t stream)
{
	BEGIN_CALL;
	for (const Job &job : graph->jobs)
		enqueue(stream_of(stream), job);
	return cudaSuccess;
}
}
