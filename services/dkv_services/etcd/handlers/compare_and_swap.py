"""A shortcut for "if the key is at this mod revision, put or delete it, else optionally read it".

Nearly all writes of Kubernetes are such transactions. dkv cannot batch a transaction that contains
a read with other requests, which makes it three times as expensive for the nodes. A conditional
write can be batched. The shape also rules out most of the errors that `check_txn` looks for.
"""

from dkv._errors import ConditionFailed
from dkv._protocol import ops
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.handlers.txn import translate_put
from dkv_services.etcd.handlers.validation import check_put
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.proto import etcd_pb2 as pb


async def try_compare_and_swap(call: EtcdCall, request: pb.TxnRequest) -> pb.TxnResponse | None:
    """Run a transaction, which need not have been validated, as a plain conditional write.

    Returns:
        None, without having changed anything, if the request has another shape or its compare
        is false.

    Raises:
        EtcdError: The transaction's put is invalid.
    """
    write = _to_conditional_write(request, call.node)
    if write is None:
        return None
    try:
        revision = (await call.execute(write)).result
    except ConditionFailed:
        return None
    response = pb.TxnResponse(succeeded=True)
    call.node.fill_header(response.header, revision)
    response_op = response.responses.add()
    if isinstance(write, ops.Put):
        response_op.response_put.header.revision = revision
    else:
        response_op.response_delete_range.header.revision = revision
        response_op.response_delete_range.deleted = 1
    return response


def _to_conditional_write(request: pb.TxnRequest, node: NodeView) -> ops.Put | ops.Delete | None:
    # protobuf creates a Python object for every access to a field, so each is read only once.
    compares = request.compare
    success = request.success
    failure = request.failure
    if len(compares) != 1 or len(success) != 1 or len(failure) > 1:
        return None
    compare = compares[0]
    key = compare.key
    expected = compare.mod_revision
    if compare.target != pb.Compare.MOD or compare.result != pb.Compare.EQUAL:
        return None
    if compare.range_end or expected < 0 or not 0 < len(key) <= node.max_key_bytes:
        return None
    if failure and failure[0].request_range != pb.RangeRequest(key=key):
        return None
    put = success[0].request_put
    if put.key == key and not (put.prev_kv or put.ignore_value or put.ignore_lease):
        check_put(put, node)
        return translate_put(put, expected)
    if expected and success[0].request_delete_range == pb.DeleteRangeRequest(key=key):
        return ops.Delete(key=key, expected=expected)
    return None
