<xpath-query>
  <nvpair id="cluster-stonith-enabled" name="stonith-enabled" value="true"/>
  <node_state id="2" uname="n2" in_ccm="1797501163" crmd="1797501163" crm-debug-origin="controld_update_resource_history" join="member" expected="member">
    <transient_attributes id="2">
      <instance_attributes id="status-2">
        <nvpair id="status-2-.feature-set" name="#feature-set" value="3.20.0"/>
      </instance_attributes>
    </transient_attributes>
    <lrm id="2">
      <lrm_resources>
        <lrm_resource id="fencing" class="stonith" type="fence_lab">
          <lrm_rsc_op id="fencing_last_0" operation_key="fencing_monitor_0" operation="monitor" crm-debug-origin="controld_update_resource_history" crm_feature_set="3.20.0" transition-key="3:3:7:e253dc06-ff65-4ce3-bfd4-4d42de22e043" transition-magic="0:7;3:3:7:e253dc06-ff65-4ce3-bfd4-4d42de22e043" exit-reason="" on_node="n2" call-id="5" rc-code="7" op-status="0" interval="0" last-rc-change="1797501166" exec-time="43" queue-time="0" op-digest="977a3a03cbd5d92302c9b9286232fc70"/>
        </lrm_resource>
        <lrm_resource id="food" class="ocf" provider="food" type="food">
          <lrm_rsc_op id="food_last_0" operation_key="food_monitor_0" operation="monitor" crm-debug-origin="controld_update_resource_history" crm_feature_set="3.20.0" transition-key="4:3:7:e253dc06-ff65-4ce3-bfd4-4d42de22e043" transition-magic="0:7;4:3:7:e253dc06-ff65-4ce3-bfd4-4d42de22e043" exit-reason="" on_node="n2" call-id="10" rc-code="7" op-status="0" interval="0" last-rc-change="1797501167" exec-time="326" queue-time="0" op-digest="f2317cad3d54cec5d7d7aa7d0bf35cf8" op-force-restart="  daemon args config external user data_dir address port  " op-restart-digest="f2317cad3d54cec5d7d7aa7d0bf35cf8" op-secure-params="  user  " op-secure-digest="f2317cad3d54cec5d7d7aa7d0bf35cf8"/>
        </lrm_resource>
      </lrm_resources>
    </lrm>
  </node_state>
</xpath-query>
